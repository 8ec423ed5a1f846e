"""Qwen2 and Qwen2.5: Llama with biases in the query, key and value projections."""

from collections.abc import Mapping
from typing import Any

from ..options import require_integer
from .config import Window
from .family import Family


def read_window(config: Mapping[str, Any]) -> Window:
    """If `use_sliding_window` is set, apply the window to all layers after the first `max_window_layers`."""
    if not config.get("use_sliding_window") or "sliding_window" not in config:
        return None, ()
    first = config.get("max_window_layers", 28)
    require_integer("config.json: max_window_layers", first, 0)
    return config["sliding_window"], range(first, config["num_hidden_layers"])


FAMILY = Family(
    name="Qwen2",
    model_type="qwen2",
    architecture="Qwen2ForCausalLM",
    sizes={
        "vocab_size": 151936,
        "hidden_size": 4096,
        "intermediate_size": 22016,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "num_key_value_heads": 32,
        "max_position_embeddings": 32768,
    },
    defaults={"sliding_window": 4096},
    qkv_bias=True,
    read_window=read_window,
)
