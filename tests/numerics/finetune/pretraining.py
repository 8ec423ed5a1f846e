"""The tokens, schedule and models that the pretraining tests share with their generator."""

import json
import re
from pathlib import Path

import numpy as np

FOLDER = Path(__file__).parent
END_TOKEN = 36
LENGTH = 72
"""Longer than a chunk of Gated DeltaNet on CPUs."""
BATCH = 2
SCHEDULE = {"learning_rate": 0.003, "warmup": 2, "cooldown": 3, "steps": 8}
Z_LOSS = 0.05
CASES = {
    "masked": ("qwen3_5_moe", {}),
    "unmasked": ("qwen3", {"mask_documents": False, "z_loss": Z_LOSS}),
    "blockwise with LoRA": ("qwen3", {"blockwise_above": 8, "lora": 3, "lora_targets": "all-linear", "z_loss": Z_LOSS}),
    "unmasked delta rule": ("qwen3_5_text", {"mask_documents": False}),
    "sliding window": ("mistral", {}),
}
"""The initial model and the params of each case. The `pad_token_id` of qwen3 occurs in the tokens."""
FAMILIES = ("llama", "qwen2", "qwen3", "qwen3_moe", "qwen3_5_text", "qwen3_5_moe", "mistral", "gemma3_text")
SIZES = {"vocab_size": 64, "hidden_size": 48, "initializer_range": 0.05, "pad_token_id": 40}
SIZES |= {"linear_num_value_heads": 128, "linear_key_head_dim": 4, "linear_value_head_dim": 2}
COEFFICIENT = 0.3
ROUTINGS = {
    "top-1": (3, 7, 5, 1),
    "top-3": (2, 11, 7, 3),
    "one token": (1, 1, 3, 2),
    "more experts than choices": (2, 2, 13, 2),
    "all experts": (2, 3, 3, 3),
}
"""The layers, tokens, experts and experts per token of each case of the load-balancing loss."""


def draw_router_logits(case):
    return np.random.default_rng(0).normal(0, 2, ROUTINGS[case][:3]).astype(np.float32)


def draw_head_inputs():
    """Return hidden states, the table of an output head, and labels of which two are ignored."""
    rng = np.random.default_rng(0)
    hidden, table = (rng.normal(0, 1.5, (rows, 3)).astype(np.float32) for rows in (9, 23))
    return hidden, table, np.array([0, 22, -100, 7, 8, 15, 7, -100, 16])


def draw_tokens():
    """Return the corpus. Many of its documents have one token, also several in a row and at a sample's end."""
    rng = np.random.default_rng(0)
    tokens = rng.integers(0, END_TOKEN, SCHEDULE["steps"] * BATCH * LENGTH + 1)
    tokens[rng.random(len(tokens)) < 0.03] = END_TOKEN
    for offset in (0, 1, 2, LENGTH - 4, LENGTH - 3, LENGTH - 2):
        tokens[offset :: 2 * LENGTH] = END_TOKEN
    return tokens.astype(np.uint16)


def read_enlarged_config(model):
    """Return a fixture's config.json, with tensors that are large enough to show their distribution."""
    config = json.loads((FOLDER / model / "config.json").read_bytes())
    return config | {"text_config": config["text_config"] | SIZES} if "text_config" in config else config | SIZES


def summarize_weights(weights):
    """Return the size, mean, deviation and zero rows of each kind of weight, over all layers and experts."""
    kinds = {}
    for name, values in weights.items():
        kinds.setdefault(re.sub(r"layers\.\d+\.|(?<=\.experts)\..*", "", name), []).append(values)
    summary = {}
    for kind, tensors in sorted(kinds.items()):
        values = np.concatenate([each.ravel() for each in tensors]).astype(float)
        zero_rows = np.flatnonzero(~tensors[0].any(1)).tolist() if tensors[0].ndim == 2 else []
        summary[kind] = [values.size, round(values.mean(), 4), round(values.std(), 4), zero_rows]
    return summary
