"""Qwen3: Llama with normalized queries and keys."""

from .family import Family
from .qwen2 import read_window

FAMILY = Family(
    name="Qwen3",
    model_type="qwen3",
    architecture="Qwen3ForCausalLM",
    sizes={
        "vocab_size": 151936,
        "hidden_size": 4096,
        "intermediate_size": 22016,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "num_key_value_heads": 32,
        "max_position_embeddings": 32768,
    },
    defaults={"head_dim": 128, "sliding_window": 4096},
    attention_bias="attention_bias",
    qk_norm=True,
    read_window=read_window,
)
