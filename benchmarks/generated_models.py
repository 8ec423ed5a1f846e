"""Qwen3 and Llama model folders with generated bfloat16 weights, written one tensor at a time."""

import json
from math import prod
from pathlib import Path

import numpy as np

from benchmarks.report import Json
from workers.common.storage.index import TensorSpec, build_header
from workers.numerics.upcasting import narrow

POOL_ELEMENTS = 1 << 24
RUN_ELEMENTS = 1 << 20
"""A matrix consists of runs that begin at random positions in one normal sample, because drawing billions is slow."""


def list_shapes(config: Json) -> dict[str, tuple[int, ...]]:
    """Return the tensors of a model with tied embeddings."""
    hidden = config["hidden_size"]
    inner = config["intermediate_size"]
    head = config["head_dim"]
    queries = head * config["num_attention_heads"]
    keys = head * config["num_key_value_heads"]
    layer: dict[str, tuple[int, ...]] = {"input_layernorm": (hidden,), "post_attention_layernorm": (hidden,)}
    layer |= {"self_attn.q_proj": (queries, hidden), "self_attn.k_proj": (keys, hidden), "self_attn.q_norm": (head,)}
    layer |= {"self_attn.o_proj": (hidden, queries), "self_attn.v_proj": (keys, hidden), "self_attn.k_norm": (head,)}
    layer |= {"mlp.gate_proj": (inner, hidden), "mlp.up_proj": (inner, hidden), "mlp.down_proj": (hidden, inner)}
    if config.get("model_type") == "llama":
        del layer["self_attn.q_norm"], layer["self_attn.k_norm"]
    shapes = {f"layers.{n}.{name}": shape for n in range(config["num_hidden_layers"]) for name, shape in layer.items()}
    shapes |= {"embed_tokens": (config["vocab_size"], hidden), "norm": (hidden,)}
    return {f"model.{name}.weight": shape for name, shape in shapes.items()}


def write_model(folder: Path, config: Json) -> Path:
    """Write config.json and model.safetensors, and return the folder."""
    folder.mkdir()
    common = {"model_type": "qwen3", "tie_word_embeddings": True, "dtype": "bfloat16"}
    (folder / "config.json").write_text(json.dumps(common | config), encoding="utf-8")
    shapes = list_shapes(config)
    rng = np.random.default_rng(0)
    header, offsets = build_header({name: TensorSpec("bfloat16", shape) for name, shape in shapes.items()})
    pool = narrow(0.02 * rng.standard_normal(POOL_ELEMENTS, np.float32), "bfloat16")
    with (folder / "model.safetensors").open("wb") as file:
        file.write(header)
        for shape in map(shapes.__getitem__, offsets):
            if len(shape) == 1:
                file.write(narrow(np.ones(shape, np.float32), "bfloat16").data)
                continue
            for remaining in range(prod(shape), 0, -RUN_ELEMENTS):
                file.write(pool[rng.integers(POOL_ELEMENTS - RUN_ELEMENTS) :][: min(remaining, RUN_ELEMENTS)].data)
    return folder
