"""The language model of Qwen3.5-MoE: Qwen3.5 with routed experts and a shared expert in every layer."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..options import require_integer
from . import qwen3_5, qwen3_moe
from .config import ExpertsConfig

SHARED_WIDTH = "shared_expert_intermediate_size"
ROUTING = {"decoder_sparse_step": 1, "mlp_only_layers": [], "norm_topk_prob": True}
"""The options of Qwen3-MoE that have only one value here."""


def read_experts(config: Mapping[str, Any]) -> ExpertsConfig:
    """Add the shared expert to those of Qwen3-MoE."""
    require_integer(f"config.json: {SHARED_WIDTH}", config.get(SHARED_WIDTH))
    return replace(qwen3_moe.read_experts({**config, **ROUTING}), shared_width=config[SHARED_WIDTH])


FAMILY = replace(
    qwen3_5.FAMILY,
    name="Qwen3.5-MoE",
    model_type="qwen3_5_moe_text",
    architecture="Qwen3_5MoeForCausalLM",
    wrapper=("qwen3_5_moe", "Qwen3_5MoeForConditionalGeneration"),
    sizes={**qwen3_5.FAMILY.sizes, "hidden_size": 2048, "num_hidden_layers": 40},
    defaults={
        **qwen3_5.FAMILY.defaults,
        "num_key_value_heads": 2,
        "intermediate_size": 512,  # config.json omits it, since no layer is dense
        "num_experts": 256,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 512,
        SHARED_WIDTH: 512,
        "router_aux_loss_coef": 0.001,
    },
    fixed={**qwen3_5.FAMILY.fixed, **ROUTING},
    read_experts=read_experts,
)
