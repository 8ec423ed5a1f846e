"""Qwen3-MoE: Qwen3 with a mixture of experts in place of the MLP."""

from collections.abc import Mapping
from typing import Any

from ..options import require, require_integer
from .config import FULL, ExpertsConfig, Window
from .family import Family

EXPERT_SIZES = ("num_experts", "num_experts_per_tok", "moe_intermediate_size", "decoder_sparse_step")


def read_experts(config: Mapping[str, Any]) -> ExpertsConfig:
    """Give experts to every `decoder_sparse_step`-th layer, except those in `mlp_only_layers`."""
    for name in EXPERT_SIZES:
        require_integer(f"config.json: {name}", config.get(name))
    count, top_k, width, step = (config[name] for name in EXPERT_SIZES)
    dense = config.get("mlp_only_layers", [])
    require(top_k <= count, "config.json: num_experts_per_tok", top_k, f"at most {count}, the number of experts")
    require(isinstance(dense, list), "config.json: mlp_only_layers", dense, "a list of layer numbers")
    layers = tuple(index for index in range(step - 1, config["num_hidden_layers"], step) if index not in dense)
    normalizes = bool(config.get("norm_topk_prob"))
    loss_weight = config.get("router_aux_loss_coef", 0.0)
    return ExpertsConfig(layers, count, top_k, width, normalizes, loss_weight)


def read_window(config: Mapping[str, Any]) -> Window:
    """Unlike in Qwen3, `use_sliding_window` applies to all layers, and transformers ignores `layer_types`."""
    size = config.get("sliding_window") if config.get("use_sliding_window") else None
    kinds = config.get("layer_types")
    has_full_layers = isinstance(kinds, list) and FULL in kinds
    expected = "no value, because transformers gives all layers of this model the sliding window"
    require(not (size and has_full_layers), "config.json: layer_types", kinds, expected)
    return size, () if size is None else range(config["num_hidden_layers"])


FAMILY = Family(
    name="Qwen3-MoE",
    model_type="qwen3_moe",
    architecture="Qwen3MoeForCausalLM",
    sizes={
        "vocab_size": 151936,
        "hidden_size": 2048,
        "intermediate_size": 6144,
        "num_hidden_layers": 24,
        "num_attention_heads": 32,
        "max_position_embeddings": 32768,
    },
    defaults={
        "num_key_value_heads": 4,
        "sliding_window": 4096,
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 768,
        "decoder_sparse_step": 1,
        "mlp_only_layers": None,
        "router_aux_loss_coef": 0.001,
    },
    aliases={"num_experts": "num_local_experts"},
    attention_bias="attention_bias",
    qk_norm=True,
    read_window=read_window,
    read_experts=read_experts,
)
