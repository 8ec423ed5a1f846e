"""Writes greedy.json: transformers' greedy tokens and their logits, for each model folder here and some adapters.

Run it with `.venv-torch/bin/python` after adding a model.
"""

import json
from pathlib import Path

import torch
import transformers
from peft import LoraConfig, get_peft_model

FOLDER = Path(__file__).parent
PROMPT = [5, 17, 3, 29, 11, 8, 23, 2, 19, 7, 13]
NEW_TOKENS = 20
EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]
ADAPTERS = {
    "qwen2": {"target_modules": ["k_proj", "down_proj"], "modules_to_save": ["model.norm"]},
    "qwen3_moe": {"target_modules": ["q_proj"], "target_parameters": EXPERTS[:1]},
    "qwen3_5_moe": {"target_modules": ["in_proj_qkv"], "target_parameters": EXPERTS, "alpha_pattern": {EXPERTS[0]: 9}},
}


def generate(model):
    ids = torch.tensor([PROMPT])
    model.generation_config.eos_token_id = None
    options = {"do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    output = model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=NEW_TOKENS, **options)
    logits = [round(each.max().item(), 6) for each in output.logits]
    return {"prompt": PROMPT, "tokens": output.sequences[0, len(PROMPT) :].tolist(), "logits": logits}


def save_random_adapter(model, name):
    torch.manual_seed(0)
    model.name_or_path = name
    adapted = get_peft_model(model, LoraConfig(r=3, lora_alpha=5, task_type="CAUSAL_LM", **ADAPTERS[name]))
    for parameter in adapted.parameters():
        parameter.data += parameter.requires_grad * torch.randn_like(parameter) / 5
    adapted.save_pretrained(FOLDER / "adapters" / name, save_embedding_layers=False)
    (FOLDER / "adapters" / name / "README.md").unlink()
    return adapted


def list_cases():
    for name in sorted(path.parent.name for path in FOLDER.glob("*/config.json")):
        [architecture] = json.loads((FOLDER / name / "config.json").read_text())["architectures"]
        model = getattr(transformers, architecture).from_pretrained(
            FOLDER / name, dtype=torch.float32, experts_implementation="eager"
        )
        yield name, generate(model)
        if name in ADAPTERS:
            yield f"{name}+adapter", generate(save_random_adapter(model, name))


if __name__ == "__main__":
    lines = ",\n".join(f'"{name}": {json.dumps(case)}' for name, case in list_cases())
    (FOLDER / "greedy.json").write_text(f"{{\n{lines}\n}}\n")
