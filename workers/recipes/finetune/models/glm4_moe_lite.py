"""GLM-4.7-Flash: DeepSeek-V3 with other defaults, and a list that selects the layers with experts."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..options import require, require_choice
from . import deepseek_v3
from .config import ExpertsConfig

DENSE = "dense"
SPARSE = "sparse"


def read_experts(config: Mapping[str, Any]) -> ExpertsConfig:
    """Follow `mlp_layer_types`. Without it, transformers makes one layer dense, whatever `first_k_dense_replace`."""
    count = config["num_hidden_layers"]
    kinds = config.get("mlp_layer_types")
    if kinds is None:
        dense = config.get("first_k_dense_replace", 1)
        require(dense == 1, "config.json: first_k_dense_replace", dense, "1, or the list mlp_layer_types")
        return deepseek_v3.describe_experts(config, range(1, count))
    require(isinstance(kinds, list) and len(kinds) == count, "config.json: mlp_layer_types", kinds, f"{count} entries")
    for kind in kinds:
        require_choice("config.json: mlp_layer_types", kind, [DENSE, SPARSE])
    return deepseek_v3.describe_experts(config, (index for index, kind in enumerate(kinds) if kind == SPARSE))


FAMILY = replace(
    deepseek_v3.FAMILY,
    name="GLM-4-MoE-Lite",
    model_type="glm4_moe_lite",
    architecture="Glm4MoeLiteForCausalLM",
    sizes={
        "vocab_size": 154880,
        "hidden_size": 2048,
        "intermediate_size": 10240,
        "num_hidden_layers": 47,
        "num_attention_heads": 20,
        "max_position_embeddings": 202752,
    },
    defaults={
        "rms_norm_eps": 1e-5,
        "q_lora_rank": 768,
        **dict(zip(deepseek_v3.LATENT_SIZES, (512, 64, 192, 256), strict=True)),
        "rope_interleave": True,
        **dict(zip(deepseek_v3.EXPERT_SIZES, (64, 4, 1536, 1), strict=True)),
        "n_group": 1,
        "topk_group": 1,
        "routed_scaling_factor": 1.8,
        "norm_topk_prob": True,
        "mlp_layer_types": None,
    },
    has_published_code=False,
    read_experts=read_experts,
)
