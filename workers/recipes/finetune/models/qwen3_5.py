"""The language model of Qwen3.5: mostly Gated DeltaNet layers, and gated attention with partial RoPE in the others."""

from collections.abc import Mapping
from typing import Any

from ..options import require, require_choice, require_integer
from .config import FULL, LINEAR, DeltaNetConfig
from .family import Family

INTERVAL = "full_attention_interval"
DELTA_NET_SIZES = {
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_conv_kernel_dim": 4,
}


def read_delta_net(config: Mapping[str, Any], overrides: Mapping[str, Any]) -> DeltaNetConfig:
    """Return the sizes and layers of the linear attention."""
    for name in DELTA_NET_SIZES:
        require_integer(f"config.json: {name}", config.get(name))
    require_choice("config.json: output_gate_type", config.get("output_gate_type") or "swish", ["swish", "silu"])
    keys = config["linear_num_key_heads"]
    values = config["linear_num_value_heads"]
    require(values % keys == 0, "config.json: linear_num_key_heads", keys, f"a divisor of the {values} value heads")
    sizes = {name.removeprefix("linear_"): config[name] for name in DELTA_NET_SIZES}
    return DeltaNetConfig(list_linear_layers(config, overrides), **sizes)


def list_linear_layers(config: Mapping[str, Any], overrides: Mapping[str, Any]) -> tuple[int, ...]:
    """Follow `layer_types`, or else return all layers but the last of each interval."""
    count = config["num_hidden_layers"]
    kinds = config.get("layer_types")
    if not kinds:
        interval = config.get(INTERVAL, 4)
        require_integer(f"config.json: {INTERVAL}", interval)
        return tuple(index for index in range(count) if (index + 1) % interval)
    expected = "params.config.layer_types: null beside it, because that field takes precedence"
    is_unambiguous = INTERVAL not in overrides or "layer_types" in overrides
    require(is_unambiguous, f"params.config.{INTERVAL}", config.get(INTERVAL), expected)
    require(isinstance(kinds, list) and len(kinds) >= count, "config.json: layer_types", kinds, f"{count} entries")
    for kind in kinds:
        require_choice("config.json: layer_types", kind, [FULL, LINEAR])
    return tuple(index for index in range(count) if kinds[index] == LINEAR)


FAMILY = Family(
    name="Qwen3.5",
    model_type="qwen3_5_text",
    architecture="Qwen3_5ForCausalLM",
    wrapper=("qwen3_5", "Qwen3_5ForConditionalGeneration"),
    sizes={
        "vocab_size": 248320,
        "hidden_size": 4096,
        "intermediate_size": 12288,
        "num_hidden_layers": 32,
        "num_attention_heads": 16,
        "max_position_embeddings": 32768,
    },
    defaults={
        "num_key_value_heads": 4,
        "head_dim": 256,
        "partial_rotary_factor": 0.25,
        **DELTA_NET_SIZES,
        "layer_types": None,
        INTERVAL: 4,
    },
    fixed={"attn_output_gate": True},
    attention_bias="attention_bias",
    qk_norm=True,
    zero_centered_norms=True,
    gates_attention=True,
    read_delta_net=read_delta_net,
)
