"""What exports tell vLLM, and their warnings. The expectations come from vLLM's source, which no test runs."""

import json
import math

import pytest

from service.settings import ROOT
from tests.support.messages import has_code
from tests.unit.workers.recipes.test_published_configs import CONFIGS
from workers.common.messages.reason import kinds_in
from workers.recipes.finetune.models import read_config
from workers.recipes.finetune.option_groups.model import MLP
from workers.recipes.finetune.settings import Params
from workers.weights.huggingface.metadata import ModelMetadata
from workers.weights.huggingface.serving import adapt_config, check_adapter, check_model

ROUTED = [f"mlp.experts.0.{name}" for name in MLP]


def read_fixture(model):
    return json.loads((ROOT / "tests/numerics/finetune" / model / "config.json").read_text())


def list_codes(config, modules, saved=()):
    metadata = ModelMetadata("base", None, config, None, 1.0, (), modules_to_save=saved)
    warnings = check_adapter(metadata, [f"model.layers.1.{module}.lora_A.weight" for module in modules])
    return {code for each in warnings for code in kinds_in(each)} - {"export_adapter_not_served"}


@pytest.mark.parametrize(
    ("model", "modules", "code"),
    [
        ("deepseek_v3", ["mlp.gate_proj", "mlp.shared_experts.down_proj"], None),
        ("deepseek_v3", ["self_attn.kv_b_proj"], "vllm_latent_adapter"),
        ("glm4_moe_lite", ["self_attn.o_proj"], "vllm_latent_adapter"),
        ("glm4_moe", ["self_attn.q_proj", "self_attn.o_proj"], None),
        ("glm4_moe", ROUTED, "vllm_stacked_experts"),
        ("glm4", ["mlp.down_proj"], None),
        ("glm4", ["mlp.gate_up_proj"], "vllm_refused_targets"),
        ("qwen3_5_moe", [*ROUTED, "linear_attn.in_proj_qkv"], None),
        ("qwen3_5_moe", ROUTED[:2], "vllm_partial_experts"),
        ("qwen3_5_moe", ROUTED[2:], "vllm_partial_experts"),
    ],
)
def test_targets_that_are_ignored_or_refused_have_a_warning(model, modules, code):
    assert list_codes(read_fixture(model), modules) == {code} - {None}


def test_the_base_or_a_trained_head_can_make_an_adapter_unservable():
    assert list_codes(CONFIGS["TeleChat3-36B"], ["self_attn.q_proj"]) == {"vllm_no_telechat"}
    assert list_codes(read_fixture("llama"), ["self_attn.q_proj"], ("lm_head",)) == {"vllm_saved_modules"}
    for dense, codes in ([], {"vllm_refused_targets"}), ([1], set()):
        assert list_codes(read_fixture("qwen3_moe") | {"mlp_only_layers": dense}, ["mlp.up_proj"]) == codes


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("DeepSeek-V3", {"topk_method": "noaux_tc", "scoring_func": "sigmoid"}),
        ("Kimi-K2", {"topk_method": "noaux_tc", "scoring_func": "sigmoid"}),
        ("GLM-4.7-Flash", {"first_k_dense_replace": 1}),
    ],
)
def test_implied_fields_are_written(name, fields):
    assert fields.items() <= adapt_config({key: x for key, x in CONFIGS[name].items() if key not in fields}).items()


def test_the_head_size_of_glm_is_written():
    given = CONFIGS["GLM-4.5-Air"] | {"head_dim": None, "num_attention_heads": 64}
    assert adapt_config(given)["head_dim"] == 64


@pytest.mark.parametrize("name", CONFIGS)
def test_a_published_config_keeps_its_meaning_and_has_no_warning(name):
    before, after = (vars(read_config(each, Params())[1]) for each in (CONFIGS[name], adapt_config(CONFIGS[name])))
    assert before | {"values": None} == after | {"values": None}
    assert check_model(CONFIGS[name]) == []


def test_telechat3_becomes_llama_with_its_own_defaults():
    given = {name: value for name, value in CONFIGS["TeleChat3-36B"].items() if name != "rms_norm_eps"}
    config = adapt_config(given | {"auto_map": {"AutoModelForCausalLM": "modeling.Telechat3ForCausalLM"}})
    assert (config["architectures"], config["rms_norm_eps"]) == (["LlamaForCausalLM"], 1e-5)
    assert config["rope_scaling"]["attention_factor"] == pytest.approx(1 + 0.07 * math.log(4))
    assert "telechat" not in str(config).lower()


@pytest.mark.parametrize("config", [{}, {"model_type": "bert"}, CONFIGS["DeepSeek-V3"] | {"scoring_func": "softmax"}])
def test_another_programs_model_is_unchanged(config):
    assert (adapt_config(config), check_model(config), list_codes(config, ROUTED)) == (config, [], set())


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"rope_interleave": False}, "rope_interleave"),
        ({"attention_bias": True}, "attention_bias"),
        ({"tie_word_embeddings": True}, "tie_word_embeddings"),
        ({"rope_scaling": {"rope_type": "linear", "factor": 2}}, "rope_type"),
        ({"num_hidden_layers": 2, "mlp_layer_types": ["sparse", "dense"]}, "mlp_layer_types"),
    ],
)
def test_an_option_that_vllm_ignores_has_a_warning(changes, name):
    [warning] = check_model(CONFIGS["GLM-4.7-Flash"] | changes)
    assert has_code(warning, "export_config_not_served", names=name)
