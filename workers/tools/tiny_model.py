"""Random Qwen3 models and their training data, on which the acceptance run fine-tunes without a download.

Like a published model, each has bfloat16 weights, grouped heads and a head size that fused attention supports.
"""

import json
import math
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from workers.common.storage.checkpoints.index import TensorSpec
from workers.weights.dtypes import cast_weights
from workers.weights.formats import LazyTensor, encode_safetensors

CONFIG = {
    "model_type": "qwen3",
    "dtype": "bfloat16",
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 192,
    "head_dim": 64,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_hidden_layers": 2,
    "tie_word_embeddings": True,
}
WIDE_CONFIG = CONFIG | {
    "vocab_size": 16896,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "head_dim": 128,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "num_hidden_layers": 4,
}
"""Qwen3-8B's widths, with a ninth of its layers and of its vocabulary."""
TILE_ELEMENTS = 1_000_003
"""A prime, so that the rows of a matrix differ."""
DOCUMENTS = 16
MAX_LENGTH = 48
USED_TOKENS = 8
"""The documents use few tokens, so that the loss falls within a few steps."""


def list_shapes(config: Mapping[str, Any]) -> dict[str, tuple[int, ...]]:
    """Return the shape of each weight by name."""
    width = config["hidden_size"]
    hidden = config["intermediate_size"]
    head = config["head_dim"]
    queries = config["num_attention_heads"] * head
    keys = config["num_key_value_heads"] * head
    layer = {
        "input_layernorm": (width,),
        "self_attn.q_proj": (queries, width),
        "self_attn.k_proj": (keys, width),
        "self_attn.v_proj": (keys, width),
        "self_attn.o_proj": (width, queries),
        "self_attn.q_norm": (head,),
        "self_attn.k_norm": (head,),
        "post_attention_layernorm": (width,),
        "mlp.gate_proj": (hidden, width),
        "mlp.up_proj": (hidden, width),
        "mlp.down_proj": (width, hidden),
    }
    shapes: dict[str, tuple[int, ...]] = {"embed_tokens": (config["vocab_size"], width), "norm": (width,)}
    for index in range(config["num_hidden_layers"]):
        shapes |= {f"layers.{index}.{name}": shape for name, shape in layer.items()}
    return {f"model.{name}.weight": shape for name, shape in shapes.items()}


def write_model(folder: Path) -> Path:
    """Create a Hugging Face model folder without a tokenizer, and return it."""
    return write_weights(folder, CONFIG, list_shapes(CONFIG))


def write_weights(folder: Path, config: Mapping[str, object], shapes: Mapping[str, tuple[int, ...]]) -> Path:
    """Create a Hugging Face model folder with random bfloat16 tensors of these names and shapes, and return it."""
    rng = np.random.RandomState(3)
    tensors = {name: _draw_weight(rng, shape) for name, shape in shapes.items()}
    return _write_folder(folder, config, cast_weights(tensors, "bf16"))


def write_tiled_model(folder: Path, config: Mapping[str, Any]) -> Path:
    """Like `write_model`, but each matrix repeats a random tile, so that a large model takes seconds."""
    rng = np.random.RandomState(3)
    return _write_folder(
        folder, config, {name: _tile_weight(rng, shape) for name, shape in list_shapes(config).items()}
    )


def _write_folder(folder: Path, config: Mapping[str, object], tensors: Mapping[str, LazyTensor]) -> Path:
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    with (folder / "model.safetensors").open("wb") as file:
        file.writelines(encode_safetensors(tensors, {"format": "pt"}))
    return folder


def _tile_weight(rng: np.random.RandomState, shape: tuple[int, ...]) -> LazyTensor:
    count = math.prod(shape)
    values = np.ones(count) if len(shape) == 1 else rng.randn(min(count, TILE_ELEMENTS)) / shape[1] ** 0.5
    tile = (values.astype(np.float32).view(np.uint32) >> 16).astype(np.uint16)  # truncated to bfloat16

    def read_chunks() -> Iterator[bytes]:
        return (tile[: count - begin].tobytes() for begin in range(0, count, tile.size))

    return LazyTensor(TensorSpec("bfloat16", shape), read_chunks)


def _draw_weight(rng: np.random.RandomState, shape: tuple[int, ...]) -> LazyTensor:
    is_norm = len(shape) == 1
    values = 1 + rng.randn(*shape) / 10 if is_norm else rng.randn(*shape) / shape[1] ** 0.5
    return LazyTensor(TensorSpec("float32", shape), lambda: iter([values.astype(np.float32).tobytes()]))


def write_documents(path: Path) -> Path:
    """Write tokenized documents of different lengths as JSON lines, and return the path."""
    rng = np.random.RandomState(4)
    documents = [rng.randint(USED_TOKENS, size=rng.randint(MAX_LENGTH // 2, MAX_LENGTH)) for _ in range(DOCUMENTS)]
    return _write_lines(path, documents)


def write_sequences(path: Path, count: int, length: int) -> Path:
    """Like `write_documents`, but each of the `count` documents has `length` tokens."""
    return _write_lines(path, np.random.RandomState(4).randint(USED_TOKENS, size=(count, length)))


def _write_lines(path: Path, documents: Iterable[Any]) -> Path:
    path.write_text("".join(json.dumps({"input_ids": document.tolist()}) + "\n" for document in documents))
    return path
