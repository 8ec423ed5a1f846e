"""The fine-tuning program's checks of its parameters and of config.json."""

import json
from dataclasses import replace

import pytest

from workers.common.storage.folder import FolderStorage
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.recipes.finetune import models, settings
from workers.recipes.finetune.models.config import expand_overrides
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.metadata import drop_unused_theta, load_metadata, resolve_metadata

CONFIG = {"model_type": "llama", "vocab_size": 9, "hidden_size": 8, "intermediate_size": 5}
CONFIG |= {"num_hidden_layers": 2, "num_attention_heads": 4}


def read_params(**params):
    return settings.read_params({"model": "a/b", "data": "chats.jsonl"} | params)


def read_config(changes, **params):
    return models.read_config(CONFIG | changes, read_params(**params))[1]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("model_type", "gpt2"),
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


LINEAR = {"rope_type": "linear", "factor": 2}
YARN = {"rope_type": "yarn", "factor": 4, "original_max_position_embeddings": 8}


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize(
    ("scaling", "overrides", "expected"),
    [
        (None, {"rope_theta": "1e6"}, {"rope_theta": 1e6}),
        (LINEAR, {"rope_theta": 7}, LINEAR | {"rope_theta": 7}),
        (None, {"rope_parameters": {"rope_theta": 7}}, {"rope_theta": 7}),
        (None, {"rope_scaling": {"type": "linear", "factor": 2}}, LINEAR),
        (LINEAR, {"rope_parameters": {"factor": 3}}, LINEAR | {"factor": 3}),
        (YARN, {"rope_parameters": {"rope_type": "default"}}, {}),
        (YARN, {"rope_scaling": None}, {}),
    ],
)
def test_training_and_export_apply_a_rope_override_alike(tmp_path, version, scaling, overrides, expected):
    nested = {"rope_parameters": (scaling or {"rope_type": "default"}) | {"rope_theta": 500}}
    base = CONFIG | (nested if version == 5 else {"rope_theta": 500, "rope_scaling": scaling})
    expected = {"rope_type": "default", "rope_theta": 500} | expected
    assert read_config(base, config=overrides).rope == expected
    (tmp_path / "config.json").write_text(json.dumps(base))
    exported = resolve_metadata(HuggingFace(tmp_path, expand_overrides(base, overrides)), (), ()).metadata
    as_version_4 = (exported.config["rope_scaling"] or {"rope_type": "default"}) | {
        "rope_theta": exported.config["rope_theta"]
    }
    assert exported.config["rope_parameters"] == as_version_4 == expected


@pytest.mark.parametrize(
    "overrides",
    [{"rope_theta": 5, "rope_parameters": {"rope_theta": 6}}, {"rope_scaling": {"factor": 2}}, {"rope_theta": "x"}],
)
def test_a_rope_override_that_cannot_apply_is_refused(overrides):
    with pytest.raises(ValueError, match=r"params\.config"):
        read_config({}, config=overrides)


def test_a_stored_program_that_ignores_a_new_theta_exports_the_old_one(tmp_path):
    base, storage = {"rope_parameters": {"rope_theta": 500}}, FolderStorage(tmp_path / "storage")
    (tmp_path / "config.json").write_text(json.dumps(base))
    declared = HuggingFace(tmp_path, {"rope_theta": 7})
    assert drop_unused_theta(declared, PROGRAM) is declared
    resolve_metadata(declared, (), ()).store(storage, "j")
    assert load_metadata(storage, "j").config["rope_parameters"] == {"rope_theta": 7}
    (tmp_path / "settings.py").write_text("config = DEFAULTS | drop_nulls({**given, **params.config})")
    replace(resolve_metadata(drop_unused_theta(declared, tmp_path), (), ()), is_correction=True).store(storage, "j")
    assert load_metadata(storage, "j").config == base
