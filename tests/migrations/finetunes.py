"""Tiny jobs of the fine-tuning recipe, which keep.py pauses. Their files are uploaded, and so stored with them.

Every CI run resumes them, so they have one rank and few steps, and compile nothing on the CPU.
"""

import json
from pathlib import Path

import numpy as np
from safetensors import safe_open
from safetensors.numpy import save_file
from tokenizers import Tokenizer

from tests.numerics.finetune.preferences import list_pairs, write_model
from tests.numerics.finetune.rollouts import PROMPTS, REWARDS
from tests.support.service_fixture import Json

NPU_JOB = "npu-experts"
SHORT = {"epochs": None, "steps": 7, "shards": 2, "shard_batch": 2, "ranks": {"max": 1}, "eval_on_start": False}
FUSED_HEADS = {"head_dim": 16, "num_attention_heads": 2, "num_key_value_heads": 1}
"""The smallest head size of the fused attention kernel. The projections keep their shapes."""
BOXES = 5
"""The rows of the models' embedding that their tokenizer leaves unused."""


def write_records(path: Path, records: list[Json]) -> Path:
    path.write_text("".join(f"{json.dumps(each)}\n" for each in records))
    return path


def write_experts_model(folder: Path) -> Path:
    """Write the Qwen3-MoE test model with FUSED_HEADS and new random weights."""
    model = write_model("qwen3_moe", folder)
    config = model / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | FUSED_HEADS | {"dtype": "float32"}))
    with safe_open(model / "model.safetensors", "numpy") as file:
        shapes = {name: file.get_slice(name).get_shape() for name in sorted(file.keys())}
    shapes |= {name: [FUSED_HEADS["head_dim"]] for name in shapes if name.endswith(("q_norm.weight", "k_norm.weight"))}
    rng = np.random.default_rng(0)
    weights = {name: rng.standard_normal(shape, np.float32) / 2 for name, shape in shapes.items()}
    save_file(weights, model / "model.safetensors")
    return model


def describe_job(model: Path, records: Path, *files: Path, **params) -> Json:
    data = {path.name: str(path) for path in (model, records, *files)}
    common = {"model": model.name, "data": records.name, "learning_rate": 0.003, "validation": 0.2}
    return SHORT | {"data": data, "params": common | params}


def describe_grpo(folder: Path) -> Json:
    """Each boxed digit is one token, so that the random model sometimes earns the built-in reward."""
    model = write_model("qwen3", folder)
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.add_tokens([f"\\boxed{{{digit}}}" for digit in range(BOXES)])
    tokenizer.save(str(model / "tokenizer.json"))
    records = [{"prompt": prompt, "answer": str(index % BOXES)} for index, prompt in enumerate(PROMPTS)]
    prompts = write_records(folder / "prompts.jsonl", records)
    rewards = folder / "rewards.py"
    rewards.write_text(REWARDS)
    params = {"objective": "grpo", "reward": ["exact", "rewards.py:vowels"], "group_size": 4, "kl_beta": 0.1}
    params |= {"max_completion_length": 8, "lora": 2, "lora_targets": "all-linear"}
    return describe_job(model, prompts, rewards, **params) | {"execution": "eager", "shard_batch": 8}


def describe_finetunes(folder: Path) -> dict[str, Json]:
    """Write the jobs' files, and return their spec fields by name. Conformance evidence of NPUs takes 1 MB."""
    chats = write_records(
        folder / "short.jsonl", [{"messages": pair["prompt"] + pair["chosen"]} for pair in list_pairs()]
    )
    deepseek = describe_job(write_model("deepseek_v3", folder), chats, bias_update_rate=0.02)
    experts = describe_job(write_experts_model(folder), chats, pack=True, length=48)
    return {
        "grpo": describe_grpo(folder),
        "deepseek": deepseek | {"execution": "eager"},
        NPU_JOB: experts | {"resources": {"npu": 1}, "precision": {"compute": "bf16"}, "conformance": "off"},
    }
