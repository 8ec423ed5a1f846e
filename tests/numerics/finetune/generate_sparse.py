"""Creates the sparse models and GLM-4: run `.venv-torch/bin/python -m tests.numerics.finetune.generate_sparse`.

Like generate.py, it keeps existing models. qwen3_5_moe is stored as the published models are: with a vision encoder and
stacked experts.
"""

from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

FOLDER = Path(__file__).parent
SIZES = {"vocab_size": 37, "hidden_size": 12, "num_hidden_layers": 2, "head_dim": 8, "initializer_range": 0.3}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2}
EXPERTS = {"num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 7, "router_aux_loss_coef": 0.3}
ROPE = {"rope_type": "default", "rope_theta": 50.0, "partial_rotary_factor": 0.5, "mrope_section": [1, 1, 0]}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64, "partial_rotary_factor": 0.75}
HYBRID = {"layer_types": ["linear_attention", "full_attention"], "linear_key_head_dim": 5, "linear_value_head_dim": 7}
HYBRID |= {"linear_num_key_heads": 2, "linear_num_value_heads": 4, "rope_parameters": ROPE}
VISION = {"depth": 1, "hidden_size": 8, "intermediate_size": 4, "num_heads": 2, "out_hidden_size": 12}
VISION |= {"patch_size": 2, "num_position_embeddings": 4, "spatial_merge_size": 1}
DENSE = SIZES | {"intermediate_size": 17}
GLM = DENSE | {"pad_token_id": 30, "eos_token_id": 2, "rope_theta": 50.0}
GROUPED = {"n_routed_experts": 6, "n_group": 3, "topk_group": 2, "num_experts_per_tok": 3, "moe_intermediate_size": 7}
GROUPED |= {"first_k_dense_replace": 1, "num_nextn_predict_layers": 0}
LATENT = {"num_key_value_heads": 4, "kv_lora_rank": 5, "head_dim": 4, "qk_rope_head_dim": 4, "qk_nope_head_dim": 6}
MSCALE = {"rope_type": "yarn", "rope_theta": 50.0, "factor": 4.0, "original_max_position_embeddings": 64}
MSCALE |= {"mscale": 1.0, "mscale_all_dim": 1.0}
MODELS = {
    "deepseek_v3": DENSE | GROUPED | LATENT | {"q_lora_rank": 9, "v_head_dim": 6, "rope_parameters": MSCALE},
    "glm4": GLM,
    "glm4_moe": GLM | GROUPED | {"attention_bias": True, "use_qk_norm": True},
    "glm4_moe_lite": GLM | GROUPED | LATENT | {"q_lora_rank": None, "v_head_dim": 10, "n_group": 1, "topk_group": 1},
    "qwen3_moe": DENSE | EXPERTS | {"num_hidden_layers": 3, "mlp_only_layers": [1]},
    "qwen3_5_text": DENSE | HYBRID | {"tie_word_embeddings": True, "rope_parameters": ROPE | YARN},
    "qwen3_5_moe": {
        "text_config": SIZES | HYBRID | EXPERTS | {"shared_expert_intermediate_size": 9},
        "vision_config": VISION,
    },
}


def save_random_model(name):
    torch.manual_seed(0)
    auto_class = AutoModelForImageTextToText if "text_config" in MODELS[name] else AutoModelForCausalLM
    model = auto_class.from_config(AutoConfig.for_model(name, **MODELS[name]))
    for key, parameter in model.named_parameters():
        if key.endswith("A_log"):  # some heads remember across chunks
            parameter.data = torch.linspace(-6, 0, len(parameter))
        elif parameter.ndim == 1:
            parameter.data += torch.rand_like(parameter) - 0.5
    model.bfloat16()
    for key, bias in model.named_buffers():
        if key.endswith("e_score_correction_bias"):  # published in float32
            bias.data = torch.randn(len(bias)) / 10
    model.save_pretrained(FOLDER / name, save_original_format=not name.startswith("qwen3_5"))
    (FOLDER / name / "generation_config.json").unlink()


for name in MODELS:
    if not (FOLDER / name).exists():
        save_random_model(name)
