"""GLM-4.5 and its successors: DeepSeek-V3's experts, with grouped-query attention and partial RoPE."""

from . import deepseek_v3
from .family import Family

FAMILY = Family(
    name="GLM-4-MoE",
    model_type="glm4_moe",
    architecture="Glm4MoeForCausalLM",
    sizes={
        "vocab_size": 151552,
        "hidden_size": 4096,
        "intermediate_size": 10944,
        "num_hidden_layers": 46,
        "num_attention_heads": 96,
        "max_position_embeddings": 131072,
    },
    defaults={
        "num_key_value_heads": 8,
        "rms_norm_eps": 1e-5,
        "partial_rotary_factor": 0.5,
        **dict(zip(deepseek_v3.EXPERT_SIZES, (128, 8, 1408, 1), strict=True)),
        "n_group": 1,
        "topk_group": 1,
        "routed_scaling_factor": 1.0,
        "norm_topk_prob": True,
        "first_k_dense_replace": 1,
    },
    fixed=deepseek_v3.FIXED,
    aliases=deepseek_v3.ALIASES,
    qkv_bias="attention_bias",
    qk_norm="use_qk_norm",
    has_prediction_layers=True,
    read_experts=deepseek_v3.read_experts,
)
