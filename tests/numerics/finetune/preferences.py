"""The inputs that the DPO tests share with their reference, generate_dpo.py."""

import json
import shutil
from pathlib import Path

from tokenizers import Tokenizer, models

FOLDER = Path(__file__).parent
ALPHABET = "abcdefghijklmnopqrstuvwxyz :?.\n"
TEMPLATE = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}</s>{% endfor %}{{ 'a:' if add_generation_prompt }}"
CONVERSATIONS = [  # the prompt's turns, the chosen answer and the rejected one
    ("two and two?", "four", "five or so."),
    ("hello", "good morning.", "go away"),
    ("a fruit?", "plum", "another?", "fig", "a stone"),
    ("why?", "because it is cold.", "no"),
    ("say yes", "yes", "yes and no"),
    ("a color?", "blue", "loud"),
    ("stop", "ok", "never"),
    ("the sky is", "wide", "small and green"),
]
PARAMS = {"objective": "dpo", "dpo_beta": 0.2, "learning_rate": 0.001, "warmup": 2, "weight_decay": 0.1}
STEPS = 20
CASES = (("qwen3", 3), ("llama", 0))
"""Each model with its LoRA rank."""


def list_pairs():
    """Return records in TRL's conversational format."""
    return [
        {
            "prompt": [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(turns)],
            "chosen": [{"role": "assistant", "content": chosen}],
            "rejected": [{"role": "assistant", "content": rejected}],
        }
        for *turns, chosen, rejected in CONVERSATIONS
    ]


def write_model(name, parent):
    """Copy a model of this folder, and give it a character-level tokenizer."""
    folder = shutil.copytree(FOLDER / name, parent / name)
    tokenizer = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(ALPHABET)}, []))
    tokenizer.add_special_tokens(["</s>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "</s>", "chat_template": TEMPLATE}))
    return folder
