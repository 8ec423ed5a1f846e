"""Mistral: Llama with an optional sliding window."""

from collections.abc import Mapping
from typing import Any

from .config import Window
from .family import Family


def read_window(config: Mapping[str, Any]) -> Window:
    """Apply the window to all layers. It is null from Mistral 7B v0.2 on."""
    size = config.get("sliding_window")
    return size, () if size is None else range(config["num_hidden_layers"])


FAMILY = Family(
    name="Mistral",
    model_type="mistral",
    architecture="MistralForCausalLM",
    sizes={
        "vocab_size": 32000,
        "hidden_size": 4096,
        "intermediate_size": 14336,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "max_position_embeddings": 131072,
    },
    defaults={"num_key_value_heads": 8, "sliding_window": 4096},
    read_window=read_window,
)
