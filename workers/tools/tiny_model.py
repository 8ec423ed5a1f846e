"""A random two-layer Qwen3 and its training data, on which the acceptance run fine-tunes without a download.

Like a published model, it has bfloat16 weights, grouped heads and a head size that fused attention supports.
"""

import json
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from workers.common.storage.index import TensorSpec
from workers.weights.dtypes import cast_weights
from workers.weights.formats import LazyTensor, encode_safetensors

VOCABULARY = 256
WIDTH = 128
HIDDEN = 192
HEAD = 64
HEADS = 4
KEY_VALUE_HEADS = 2
LAYERS = 2
CONFIG = {
    "model_type": "qwen3",
    "dtype": "bfloat16",
    "vocab_size": VOCABULARY,
    "hidden_size": WIDTH,
    "intermediate_size": HIDDEN,
    "head_dim": HEAD,
    "num_attention_heads": HEADS,
    "num_key_value_heads": KEY_VALUE_HEADS,
    "num_hidden_layers": LAYERS,
    "tie_word_embeddings": True,
}
LAYER_SHAPES = {
    "input_layernorm": (WIDTH,),
    "self_attn.q_proj": (HEADS * HEAD, WIDTH),
    "self_attn.k_proj": (KEY_VALUE_HEADS * HEAD, WIDTH),
    "self_attn.v_proj": (KEY_VALUE_HEADS * HEAD, WIDTH),
    "self_attn.o_proj": (WIDTH, HEADS * HEAD),
    "self_attn.q_norm": (HEAD,),
    "self_attn.k_norm": (HEAD,),
    "post_attention_layernorm": (WIDTH,),
    "mlp.gate_proj": (HIDDEN, WIDTH),
    "mlp.up_proj": (HIDDEN, WIDTH),
    "mlp.down_proj": (WIDTH, HIDDEN),
}
DOCUMENTS = 16
MAX_LENGTH = 48
USED_TOKENS = 8
"""The documents use few tokens, so that the loss falls within a few steps."""


def write_model(folder: Path) -> Path:
    """Create a Hugging Face model folder without a tokenizer, and return it."""
    shapes = {"embed_tokens": (VOCABULARY, WIDTH), "norm": (WIDTH,)}
    shapes |= {f"layers.{layer}.{name}": shape for layer in range(LAYERS) for name, shape in LAYER_SHAPES.items()}
    return write_weights(folder, CONFIG, {f"model.{name}.weight": shape for name, shape in shapes.items()})


def write_weights(folder: Path, config: Mapping[str, object], shapes: Mapping[str, tuple[int, ...]]) -> Path:
    """Create a Hugging Face model folder with random bfloat16 tensors of these names and shapes, and return it."""
    rng = np.random.RandomState(3)
    tensors = {name: _draw_weight(rng, shape) for name, shape in shapes.items()}
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    with (folder / "model.safetensors").open("wb") as file:
        file.writelines(encode_safetensors(cast_weights(tensors, "bf16"), {"format": "pt"}))
    return folder


def _draw_weight(rng: np.random.RandomState, shape: tuple[int, ...]) -> LazyTensor:
    is_norm = len(shape) == 1
    values = 1 + rng.randn(*shape) / 10 if is_norm else rng.randn(*shape) / shape[1] ** 0.5
    return LazyTensor(TensorSpec("float32", shape), lambda: iter([values.astype(np.float32).tobytes()]))


def write_documents(path: Path) -> Path:
    """Write tokenized documents of different lengths as JSON lines, and return the path."""
    rng = np.random.RandomState(4)
    documents = [rng.randint(USED_TOKENS, size=rng.randint(MAX_LENGTH // 2, MAX_LENGTH)) for _ in range(DOCUMENTS)]
    path.write_text("".join(json.dumps({"input_ids": document.tolist()}) + "\n" for document in documents))
    return path
