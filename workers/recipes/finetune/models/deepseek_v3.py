"""DeepSeek-V3: latent attention, and experts with sigmoid routing after some dense layers."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from ..options import read_number, require, require_integer
from .config import PREDICTION_LAYERS, Config, ExpertsConfig, LatentConfig, SigmoidRouting
from .family import Family
from .rope_config import collect_rope

EXPERT_SIZES = ("n_routed_experts", "num_experts_per_tok", "moe_intermediate_size", "n_shared_experts")
LATENT_SIZES = ("kv_lora_rank", "qk_rope_head_dim", "qk_nope_head_dim", "v_head_dim")
ALIASES = {"n_routed_experts": "num_local_experts", PREDICTION_LAYERS: "num_mtp_layers"}
FIXED = {"scoring_func": "sigmoid", "topk_method": "noaux_tc", "moe_layer_freq": 1}
"""The options of DeepSeek's own code that transformers ignores."""


def read_latent(config: Mapping[str, Any]) -> LatentConfig:
    """Return the sizes of the latent attention."""
    for name in LATENT_SIZES:
        require_integer(f"config.json: {name}", config.get(name))
    require_integer("config.json: q_lora_rank", config.get("q_lora_rank", 1))
    for name, source in (("num_key_value_heads", "num_attention_heads"), ("head_dim", "qk_rope_head_dim")):
        value = config.get(name, config[source])
        require(value == config[source], f"config.json: {name}", value, f"{config[source]}, the value of {source}")
    rank, rotary_dim, plain_dim, value_dim = (config[name] for name in LATENT_SIZES)
    require(rotary_dim % 2 == 0, "config.json: qk_rope_head_dim", rotary_dim, "an even number")
    scale = (rotary_dim + plain_dim) ** -0.5 * read_yarn_gain(config) ** 2
    return LatentConfig(config.get("q_lora_rank"), rank, rotary_dim, plain_dim, value_dim, scale)


def read_yarn_gain(config: Mapping[str, Any]) -> float:
    """Return the factor of whole queries and keys. YaRN's own `attention_factor` scales only their rotated part."""
    rope = collect_rope("config.json: ", config)
    if rope.get("rope_type", "default") == "default" or not rope.get("mscale_all_dim"):
        return 1.0
    factor, mscale = (
        read_number(f"config.json: RoPE's {name}", rope.get(name)) for name in ("factor", "mscale_all_dim")
    )
    return 1 + 0.1 * mscale * math.log(max(factor, 1))


def read_experts(config: Mapping[str, Any]) -> ExpertsConfig:
    """Give experts to all layers but the first `first_k_dense_replace`."""
    require_integer("config.json: first_k_dense_replace", config.get("first_k_dense_replace"), 0)
    return describe_experts(config, range(config["first_k_dense_replace"], config["num_hidden_layers"]))


def describe_experts(config: Mapping[str, Any], layers: Iterable[int]) -> ExpertsConfig:
    """Return the experts of these layers. transformers has no auxiliary loss for them, so it is off by default."""
    for name in EXPERT_SIZES:
        require_integer(f"config.json: {name}", config.get(name))
    count, top_k, width, shared = (config[name] for name in EXPERT_SIZES)
    routing = read_routing(config, count)
    most = routing.top_groups * count // routing.groups
    require(
        top_k <= most, "config.json: num_experts_per_tok", top_k, f"at most {most}, the experts in topk_group groups"
    )
    normalizes = bool(config.get("norm_topk_prob"))
    loss_weight = config.get("router_aux_loss_coef", 0.0)
    return ExpertsConfig(tuple(layers), count, top_k, width, normalizes, loss_weight, shared * width, routing)


def read_routing(config: Mapping[str, Any], count: int) -> SigmoidRouting:
    """Return the groups of `count` experts."""
    for name in ("n_group", "topk_group"):
        require_integer(f"config.json: {name}", config.get(name))
    groups = config["n_group"]
    top_groups = config["topk_group"]
    is_even = count % groups == 0 and count >= 2 * groups
    require(
        is_even, "config.json: n_group", groups, f"a number that divides the {count} experts into groups of 2 or more"
    )
    require(top_groups <= groups, "config.json: topk_group", top_groups, f"at most {groups}, the value of n_group")
    scale = read_number("config.json: routed_scaling_factor", config.get("routed_scaling_factor"))
    return SigmoidRouting(groups, top_groups, scale)


def list_implied_fields(config: Config) -> dict[str, Any]:
    """Return the fields of a model with sigmoid routing that transformers implies, but vLLM reads from config.json."""
    if not (config.experts and config.experts.routing):
        return {}
    if not config.latent:
        return {"head_dim": config.head_dim}
    count = config.num_hidden_layers
    return FIXED | {"first_k_dense_replace": min(config.experts.layers, default=count)}


FAMILY = Family(
    name="DeepSeek-V3",
    model_type="deepseek_v3",
    architecture="DeepseekV3ForCausalLM",
    sizes={
        "vocab_size": 129280,
        "hidden_size": 7168,
        "intermediate_size": 18432,
        "num_hidden_layers": 61,
        "num_attention_heads": 128,
        "max_position_embeddings": 4096,
    },
    defaults={
        "q_lora_rank": 1536,
        **dict(zip(LATENT_SIZES, (512, 64, 128, 128), strict=True)),
        "rope_interleave": True,
        **dict(zip(EXPERT_SIZES, (256, 8, 2048, 1), strict=True)),
        "n_group": 8,
        "topk_group": 4,
        "routed_scaling_factor": 2.5,
        "norm_topk_prob": True,
        "first_k_dense_replace": 3,
    },
    fixed=FIXED,
    aliases=ALIASES,
    attention_bias="attention_bias",
    interleaves_rope="rope_interleave",
    has_prediction_layers=True,
    has_published_code=True,
    read_latent=read_latent,
    read_experts=read_experts,
)
