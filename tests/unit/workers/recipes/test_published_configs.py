"""The recipe accepts the config.json files of DeepSeek, Moonshot AI, Z.ai and TeleAI.

The values are the published models', as the tests and tables of MindFormers, vLLM, transformers and NVIDIA's
aiconfigurator quote them. Token ids and other fields that the recipe does not read are omitted.
"""

import math

import pytest

from tests.unit.workers.recipes.test_finetune_settings import read_params
from workers.recipes.finetune import models

SIZES = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads")
SIZES += ("num_key_value_heads", "max_position_embeddings", "rope_theta")
EXPERTS = ("n_routed_experts", "num_experts_per_tok", "moe_intermediate_size", "n_shared_experts", "n_group")
EXPERTS += ("topk_group", "routed_scaling_factor", "first_k_dense_replace", "num_nextn_predict_layers")
COMMON = {"hidden_act": "silu", "attention_bias": False, "attention_dropout": 0.0, "tie_word_embeddings": False}
LATENT = {"q_lora_rank": 1536, "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}
DEEPSEEK = LATENT | {"scoring_func": "sigmoid", "topk_method": "noaux_tc", "moe_layer_freq": 1, "ep_size": 1}
DEEPSEEK["auto_map"] = {
    "AutoConfig": "configuration_deepseek.DeepseekV3Config",
    "AutoModelForCausalLM": "modeling_deepseek.DeepseekV3ForCausalLM",
}
FP8 = {"activation_scheme": "dynamic", "fmt": "e4m3", "quant_method": "fp8", "weight_block_size": [128, 128]}
MOONSHOT = DEEPSEEK | {"aux_loss_alpha": 0.001, "seq_aux": True, "pretraining_tp": 1}
YARN = {"type": "yarn", "original_max_position_embeddings": 4096, "mscale": 1.0, "mscale_all_dim": 1.0, "beta_slow": 1}
GLM = {"head_dim": 128, "partial_rotary_factor": 0.5, "attention_bias": True, "rope_scaling": None}
FLASH = {"q_lora_rank": 768, "qk_nope_head_dim": 192, "v_head_dim": 256, "partial_rotary_factor": 1.0}
TELECHAT_ROPE = {"type": "telechat3-yarn", "rope_type": "telechat3-yarn", "beta_fast": 32.0, "beta_slow": 1.0}
TELECHAT_ROPE |= {"factor": 4.0, "original_max_position_embeddings": 8192}


def describe(model_type, architecture, sizes, experts, fields):
    config = {"model_type": model_type, "architectures": [f"{architecture}ForCausalLM"]}
    config |= dict(zip(SIZES, sizes, strict=True))
    if experts:
        config |= dict(zip(EXPERTS, experts, strict=True)) | {"norm_topk_prob": True}
    return config | COMMON | fields


CONFIGS = {
    "DeepSeek-V3": describe(
        "deepseek_v3",
        "DeepseekV3",
        (129280, 7168, 18432, 61, 128, 128, 163840, 10000),
        (256, 8, 2048, 1, 8, 4, 2.5, 3, 1),
        DEEPSEEK | {"rope_scaling": YARN | {"factor": 40, "beta_fast": 32}, "quantization_config": FP8},
    ),
    "Moonlight-16B-A3B": describe(
        "deepseek_v3",
        "DeepseekV3",
        (163840, 2048, 11264, 27, 16, 16, 8192, 5e4),
        (64, 6, 1408, 2, 1, 1, 2.446, 1, 0),
        MOONSHOT | {"q_lora_rank": None},
    ),
    "Kimi-K2": describe(
        "kimi_k2",
        "DeepseekV3",
        (163840, 7168, 18432, 61, 64, 64, 131072, 5e4),
        (384, 8, 2048, 1, 1, 1, 2.827, 1, 0),
        MOONSHOT | {"rope_scaling": YARN | {"factor": 32.0, "beta_fast": 1.0}, "quantization_config": FP8},
    ),
    "GLM-4.5-Air": describe(
        "glm4_moe", "Glm4Moe", (151552, 4096, 10944, 46, 96, 8, 131072, 1e6), (128, 8, 1408, 1, 1, 1, 1.0, 1, 1), GLM
    ),
    "GLM-4.7-Flash": describe(
        "glm4_moe_lite",
        "Glm4MoeLite",
        (154880, 2048, 10240, 47, 20, 20, 202752, 1e6),
        (64, 4, 1536, 1, 1, 1, 1.8, 1, 1),
        LATENT | FLASH | {"topk_method": "noaux_tc", "rope_scaling": None},
    ),
    "TeleChat3-36B": describe(
        "telechat3", "Telechat3", (131072, 6144, 24576, 64, 48, 8, 32768, 1e6), (), {"rope_scaling": TELECHAT_ROPE}
    ),
}


def read_config(name, changes=None, **params):
    return models.read_config(CONFIGS[name] | (changes or {}), read_params(**params))[1]


@pytest.mark.parametrize(
    ("name", "expert_layers", "rotary_dim", "scale"),
    [
        ("DeepSeek-V3", 58, 64, (1 + 0.1 * math.log(40)) ** 2 / 192**0.5),
        ("Moonlight-16B-A3B", 26, 64, 192**-0.5),
        ("Kimi-K2", 60, 64, (1 + 0.1 * math.log(32)) ** 2 / 192**0.5),
        ("GLM-4.5-Air", 45, 64, 128**-0.5),
        ("GLM-4.7-Flash", 46, 64, 256**-0.5),
        ("TeleChat3-36B", 0, 128, 128**-0.5),
    ],
)
def test_a_published_config_is_accepted(name, expert_layers, rotary_dim, scale):
    config = read_config(name, lora=8)
    assert len(config.experts.layers if config.experts else ()) == expert_layers
    assert (config.rotary_dim, config.attention_scale) == (rotary_dim, pytest.approx(scale))


def test_telechat3_has_the_class_of_its_own_code_or_of_its_ports():
    read_config("TeleChat3-36B", {"architectures": ["TeleChat3ForCausalLM"]})
    with pytest.raises(ValueError, match=r"config\.json: architectures"):
        read_config("TeleChat3-36B", {"architectures": ["Telechat3ForSequenceClassification"]})


def test_telechat3_has_its_own_attention_factor():
    assert read_config("TeleChat3-36B").rope["attention_factor"] == pytest.approx(1 + 0.07 * math.log(4))
    longer = {"max_position_embeddings": 65536, "rope_scaling": {"factor": 8}}
    assert read_config("TeleChat3-36B", config=longer).rope["attention_factor"] == pytest.approx(1 + 0.07 * math.log(8))


@pytest.mark.parametrize(
    ("name", "changes", "field"),
    [
        ("TeleChat3-36B", {"max_position_embeddings": 65536}, "rope_scaling.factor"),
        ("TeleChat3-36B", {"rope_scaling": TELECHAT_ROPE | {"truncate": False}}, "rope_scaling: a field"),
        ("GLM-4.5-Air", {"rope_scaling": TELECHAT_ROPE}, "rope_scaling.rope_type"),
    ],
)
def test_what_implementations_read_differently_is_refused(name, changes, field):
    with pytest.raises(ValueError, match=f"config.json: {field}"):
        read_config(name, changes)
