"""GLM-4-0414 and GLM-Z1: four norms per layer, one tensor for the gate and up projections, and partial RoPE."""

from .family import Family

FAMILY = Family(
    name="GLM-4",
    model_type="glm4",
    architecture="Glm4ForCausalLM",
    sizes={
        "vocab_size": 151552,
        "hidden_size": 4096,
        "intermediate_size": 13696,
        "num_hidden_layers": 40,
        "num_attention_heads": 32,
        "max_position_embeddings": 131072,
    },
    defaults={
        "num_key_value_heads": 2,
        "head_dim": 128,
        "rms_norm_eps": 1.5625e-7,
        "partial_rotary_factor": 0.5,
        "attention_bias": True,
        "pad_token_id": 151329,
    },
    qkv_bias="attention_bias",
    post_norms=True,
    norm_names=("post_self_attn_layernorm", "post_attention_layernorm", "post_mlp_layernorm"),
    fuses_gate_up=True,
    interleaves_rope=True,
)
