"""The dense TeleChat3: Llama with its own variant of YaRN."""

from collections.abc import Mapping
from typing import Any

from ..options import require, require_choice
from .family import Family
from .rope_config import CONTEXT, ROPE_FIELDS, collect_rope, read_yarn, select_rope_key
from .rope_config import read_rope as read_standard_rope

ROPE_TYPE = "telechat3-yarn"
SLOPE = 0.07
"""The growth of the attention factor with the logarithm of the scaling factor. YaRN's is 0.1."""


def read_rope(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the RoPE type and its parameters. TeleChat3's own type is YaRN with another attention factor."""
    nested = collect_rope("config.json: ", config)
    if nested.get("rope_type") != ROPE_TYPE:
        return read_standard_rope(config)
    where = f"config.json: {select_rope_key(config)}"
    for name in nested:
        require_choice(f"{where}: a field of {ROPE_TYPE}", name, ["rope_type", "rope_theta", *ROPE_FIELDS["yarn"]])
    longest = config.get("max_position_embeddings")
    rope = read_yarn(where, {CONTEXT: longest, **nested}, SLOPE)
    # The makers' code derives the factor from the two lengths, and vLLM reads it, so they must agree.
    is_consistent = CONTEXT not in nested or rope["factor"] * rope[CONTEXT] == longest
    require(is_consistent, f"{where}.factor", rope["factor"], f"max_position_embeddings / {CONTEXT}")
    return rope


FAMILY = Family(
    name="TeleChat3",
    model_type="telechat3",
    architecture="TeleChat3ForCausalLM",
    sizes={
        "vocab_size": 131072,
        "hidden_size": 6144,
        "intermediate_size": 24576,
        "num_hidden_layers": 64,
        "num_attention_heads": 48,
        "max_position_embeddings": 2048,
    },
    defaults={"head_dim": 128, "rms_norm_eps": 1e-5, "rope_theta": 1e6, "initializer_range": 0.0048},
    attention_bias="attention_bias",
    mlp_bias="mlp_bias",
    has_published_code=True,
    divides_hidden_size=True,
    read_rope=read_rope,
)
