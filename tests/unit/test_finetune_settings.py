"""The fine-tuning program's checks of its parameters and of config.json."""

import re
import runpy

import pytest
import yaml

from service.settings import ROOT

PROGRAM = ROOT / "examples" / "finetune"
SETTINGS = runpy.run_path(str(PROGRAM / "settings.py"))
CONFIG = {"model_type": "llama", "vocab_size": 9, "hidden_size": 8, "intermediate_size": 5}
CONFIG |= {"num_hidden_layers": 2, "num_attention_heads": 4}


def read_params(**params):
    return SETTINGS["read_params"]({"model": "a/b", "data": "chats.jsonl"} | params)


def read_config(changes, **params):
    return SETTINGS["read_config"](CONFIG | changes, read_params(**params))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("model_type", "mistral"),
        ("architectures", ["LlamaForSequenceClassification"]),
        ("hidden_act", "gelu"),
        ("attention_dropout", 0.1),
        ("use_sliding_window", True),
        ("layer_types", ["full_attention", "sliding_attention"]),
        ("quantization_config", {"bits": 4}),
        ("auto_map", {"AutoModel": "custom.Model"}),
        ("rope_scaling", {"type": "yarn", "factor": 4}),
        ("rope_scaling", {"rope_type": "llama3", "factor": 8}),
        ("rope_parameters", {"partial_rotary_factor": 0.5}),
        ("rope_parameters", {"full_attention": {"rope_theta": 5}}),
        ("num_key_value_heads", 3),
        ("head_dim", 3),
        ("hidden_size", None),
    ],
)
def test_unsupported_option_is_refused_by_name(name, value):
    with pytest.raises(ValueError, match=f"config.json: {name}"):
        read_config({name: value})


@pytest.mark.parametrize(
    "params",
    [
        {"lr": 0.1},
        {"model": None},
        {"data": []},
        {"lora": True},
        {"lora_alpha": 16},
        {"lora_targets": "q_proj,lm_head", "lora": 8},
        {"learning_rate": "nan"},
        {"validation": 1},
        {"warmup": 2.5},
        {"pack": "no"},
        {"parts": 5},
        {"frozen_layers": 2},
    ],
)
def test_invalid_parameter_is_refused_by_name(params):
    with pytest.raises(ValueError, match=rf"[.']{next(iter(params))}\b"):
        read_config({}, **params)


def test_transformers_4_and_5_spellings_are_equal():
    rope = {"rope_type": "linear", "rope_theta": 500, "factor": 2}
    assert read_config({"rope_theta": 500, "rope_scaling": {"type": "linear", "factor": 2}}).rope == rope
    assert read_config({"rope_parameters": rope, "rope_scaling": None}).rope == rope


def test_job_file_shows_every_default():
    shown = yaml.safe_load("\n".join(re.findall(r"(?m)^  (?:# )?(\w+: .*)", (PROGRAM / "job.yaml").read_text())))
    assert shown.keys() == vars(read_params()).keys()
    chosen = {"model": "a/b", "revision": None, "lora": 8}
    assert read_params(**shown | chosen) == read_params(**chosen)
