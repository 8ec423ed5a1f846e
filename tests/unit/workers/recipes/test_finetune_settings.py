"""The fine-tuning program's checks of its parameters and of config.json."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from workers.common.storage.folder import FolderStorage
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.recipes.finetune import components, models, parsing
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.metadata import drop_unused_theta, load_metadata, resolve_metadata

CONFIG = {"model_type": "llama", "vocab_size": 9, "hidden_size": 8, "intermediate_size": 5}
CONFIG |= {"num_hidden_layers": 2, "num_attention_heads": 4}


def read_params(**params):
    return parsing.read_params({"model": "a/b", "data": "chats.jsonl"} | params)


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
        ("rope_scaling", {"type": "longrope", "factor": 4}),
        ("rope_scaling", {"type": "yarn", "factor": 4}),
        ("rope_scaling", {"type": "yarn", "factor": 4, "original_max_position_embeddings": 8, "truncate": False}),
        ("rope_scaling", {"type": "yarn", "factor": 4, "original_max_position_embeddings": 8, "truncate": None}),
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
        {"sources": {"a": "/a"}},
        {"from_scratch": True},
        {"frozen_layers": 2},
    ],
)
def test_invalid_parameter_is_refused_by_name(params):
    with pytest.raises(ValueError, match=rf"[.']{next(iter(params))}\b"):
        read_config({}, **params)


def read_pretraining(**params):
    return parsing.read_params(
        {"objective": "pretrain", "config": CONFIG, "sources": {"a": "/a", "b": ["/b"]}} | params
    )


def test_pretraining_has_its_own_defaults():
    names = ("schedule", "cooldown", "warmup", "weight_decay", "adam_beta2", "length")
    assert [getattr(read_pretraining(), name) for name in names] == ["wsd", 0.2, 0.01, 0.1, 0.95, 2048]
    assert [getattr(read_params(), name) for name in names] == ["cosine", 0, 0.1, 0, 0.999, 1024]
    assert (read_params(schedule="wsd").cooldown, read_pretraining(cooldown=0).cooldown) == (0.2, 0)
    starts = ({}, {"model": "a/b", "from_scratch": True}, {"model": "a/b"}, {"model": "a/b", "lora": 8})
    assert [read_pretraining(**each).learning_rate for each in starts] == [3e-4, 3e-4, 2e-5, 1e-3]
    assert [read_pretraining(**each).depth_scaled_init for each in starts] == [True, True, False, False]
    assert (read_params().depth_scaled_init, read_pretraining().z_loss) == (False, 0)


def test_a_mixture_is_read_from_json():
    params = read_pretraining(weights={"a": "1e-1", "b": 1}, phases={"10": {"b": 1}, "9": {"a": 2}})
    assert (params.sources, params.weights) == ({"a": ("/a",), "b": ("/b",)}, {"a": 0.1, "b": 1})
    assert list(params.phases.items()) == [(9, {"a": 2}), (10, {"b": 1})]


@pytest.mark.parametrize(
    "params",
    [
        {"data": "chats.jsonl"},
        {"pack": True},
        {"sources": ["/a"]},
        {"sources": {"a": []}},
        {"weights": {"c": 1}},
        {"weights": {"a": -1}},
        {"weights": {"a": 0}},
        {"phases": {"1.5": {"a": 1}}},
        {"phases": {5: [1]}},
        {"lora": 8},
        {"frozen_layers": 1, "model": "a/b", "from_scratch": True},
        {"depth_scaled_init": True, "model": "a/b"},
        {"z_loss": -1},
        {"min_learning_rate": 1},
        {"decay_steps": 5},
        {"cooldown": 2.5},
    ],
)
def test_invalid_pretraining_parameter_is_refused_by_name(params):
    with pytest.raises(ValueError, match=rf"[.']{next(iter(params))}\b"):
        read_pretraining(**params)


def test_transformers_4_and_5_spellings_are_equal():
    rope = {"rope_type": "linear", "rope_theta": 500, "factor": 2}
    assert read_config({"rope_theta": 500, "rope_scaling": {"type": "linear", "factor": 2}}).rope == rope
    assert read_config({"rope_parameters": rope, "rope_scaling": None}).rope == rope


LINEAR = {"rope_type": "linear", "factor": 2}
FREQUENCIES = {"low_freq_factor": 1, "high_freq_factor": 4}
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
    declared = HuggingFace(tmp_path, models.FAMILIES["llama"].expand_overrides(base, overrides))
    exported = resolve_metadata(declared, (), ()).metadata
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
    base = {"rope_parameters": {"rope_theta": 500}}
    storage = FolderStorage(tmp_path / "storage")
    (tmp_path / "config.json").write_text(json.dumps(base))
    declared = HuggingFace(tmp_path, {"rope_theta": 7})
    assert drop_unused_theta(declared, PROGRAM) is declared
    resolve_metadata(declared, (), ()).store(storage, "j")
    assert load_metadata(storage, "j").config["rope_parameters"] == {"rope_theta": 7}
    (tmp_path / "settings.py").write_text("config = DEFAULTS | drop_nulls({**given, **params.config})")
    replace(resolve_metadata(drop_unused_theta(declared, tmp_path), (), ()), is_correction=True).store(storage, "j")
    assert load_metadata(storage, "j").config == base


FULL = "full_attention"
SLIDING = "sliding_attention"
MISTRAL = {"model_type": "mistral", "num_key_value_heads": 2}
GEMMA = {"model_type": "gemma3_text"}
QWEN = {"model_type": "qwen2", "use_sliding_window": True, "sliding_window": 8, "max_window_layers": 1}


@pytest.mark.parametrize(
    ("changes", "windows"),
    [
        ({"sliding_window": 8}, (None, None)),
        (MISTRAL, (4096, 4096)),
        (MISTRAL | {"sliding_window": None}, (None, None)),
        (MISTRAL | {"sliding_window": 8, "layer_types": [FULL, SLIDING]}, (None, 8)),
        (QWEN, (None, 8)),
        (QWEN | {"model_type": "qwen3", "max_window_layers": 0}, (8, 8)),
        (QWEN | {"use_sliding_window": False}, (None, None)),
        (QWEN | {"sliding_window": None}, (None, None)),
        (QWEN | {"layer_types": [SLIDING, FULL]}, (8, None)),
        (GEMMA | {"sliding_window": 8, "num_hidden_layers": 7}, (8, 8, 8, 8, 8, None, 8)),
        (GEMMA | {"sliding_window_pattern": 2}, (4096, None)),
        (GEMMA | {"sliding_window_pattern": 2, "layer_types": [FULL, SLIDING]}, (None, 4096)),
    ],
)
def test_each_layer_gets_its_window(changes, windows):
    assert read_config(changes).windows == windows


@pytest.mark.parametrize(
    ("base", "name", "value"),
    [
        (GEMMA, "attn_logit_softcapping", 50.0),
        (GEMMA, "final_logit_softcapping", 30.0),
        (GEMMA, "use_bidirectional_attention", True),
        (GEMMA, "hidden_activation", "gelu"),
        (GEMMA, "model_type", "gemma3"),
        (GEMMA, "rope_parameters", {"rope_theta": 5}),
        (GEMMA, "sliding_window", None),
        (GEMMA, "sliding_window_pattern", 0),
        (GEMMA, "query_pre_attn_scalar", 0),
        (GEMMA, "layer_types", [SLIDING]),
        (MISTRAL, "sliding_window", 0),
        (MISTRAL, "layer_types", [FULL, "linear_attention"]),
        (QWEN | {"use_sliding_window": False}, "layer_types", [FULL, SLIDING]),
        ({"rope_scaling": YARN}, "original_max_position_embeddings", 4),
        ({"rope_scaling": YARN | {"rope_type": "llama3"} | FREQUENCIES}, "original_max_position_embeddings", 4),
        (QWEN | {"model_type": "qwen3_moe"}, "layer_types", [FULL, SLIDING]),
        (GEMMA, "rope_scaling", {"type": "linear", "factor": 2}),
        (QWEN, "per_layer_config", {"1": {"sliding_window": 2}}),
    ],
)
def test_unsupported_option_of_a_family_is_refused_by_name(base, name, value):
    with pytest.raises(ValueError, match=f"config.json: {name} is"):
        read_config(base | {name: value})


def test_an_override_that_layer_types_would_hide_is_refused():
    base = QWEN | {"use_sliding_window": False, "layer_types": [FULL, FULL]}
    overrides = {"use_sliding_window": True}
    with pytest.raises(ValueError, match=r"params\.config\.use_sliding_window"):
        read_config(base, config=overrides)
    assert read_config(base, config=overrides | {"layer_types": None}).windows == (None, 8)


def test_gemma_has_the_defaults_of_transformers():
    config = read_config(GEMMA | {"hidden_act": "gelu_pytorch_tanh", "head_dim": 4})
    assert (config.tie_word_embeddings, config.pad_token_id, config.attention_scale) == (True, 0, 1 / 16)
    assert (config.rope["rope_theta"], config.sliding_rope["rope_theta"]) == (1e6, 1e4)


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize(
    ("overrides", "full", "sliding_theta"),
    [
        ({}, LINEAR, 20),
        ({"rope_theta": 7}, LINEAR | {"rope_theta": 7}, 20),
        ({"rope_local_base_freq": "1e2"}, LINEAR, 100),
        ({"rope_scaling": {"factor": 3}}, LINEAR | {"factor": 3}, 20),
        ({"rope_scaling": None}, {"rope_type": "default"}, 20),
        ({"rope_parameters": {SLIDING: {"rope_theta": 7}}}, LINEAR, 7),
    ],
)
def test_gemma_scales_only_the_rope_of_full_attention(tmp_path, version, overrides, full, sliding_theta):
    nested = {FULL: LINEAR | {"rope_theta": 500}, SLIDING: {"rope_type": "default", "rope_theta": 20}}
    flat = {"rope_theta": 500, "rope_scaling": LINEAR, "rope_local_base_freq": 20}
    base = CONFIG | GEMMA | ({"rope_parameters": nested} if version == 5 else flat)
    (tmp_path / "config.json").write_text(json.dumps(base))
    declared = HuggingFace(tmp_path, models.FAMILIES["gemma3_text"].expand_overrides(base, overrides))
    exported = resolve_metadata(declared, (), ()).metadata.config
    as_version_4 = [exported | {"rope_parameters": None}] if overrides else []
    for config in (read_config(base, config=overrides), *map(read_config, [exported, *as_version_4])):
        assert config.rope == {"rope_theta": 500} | full
        assert config.sliding_rope == {"rope_type": "default", "rope_theta": sliding_theta}


def test_an_export_keeps_the_windows_of_a_shortened_model(tmp_path):
    base = CONFIG | GEMMA | {"layer_types": [FULL, SLIDING]}
    overrides = {"num_hidden_layers": 1}
    (tmp_path / "config.json").write_text(json.dumps(base))
    exported = resolve_metadata(HuggingFace(tmp_path, overrides), (), ()).metadata.config
    assert read_config(base, config=overrides).windows == read_config(exported).windows == (None,)


MOE = {"model_type": "qwen3_moe", "num_experts": 8, "num_hidden_layers": 6}
QWEN3_5 = {"model_type": "qwen3_5_text", "num_hidden_layers": 5}
MROPE = {"rope_theta": 1e7, "partial_rotary_factor": 0.5, "mrope_section": [11, 11, 10], "mrope_interleaved": True}
WRAPPER = {"model_type": "qwen3_5", "text_config": CONFIG | QWEN3_5 | {"rope_parameters": MROPE}}


def test_sparse_and_linear_layers_follow_the_config():
    assert read_config(MOE | {"decoder_sparse_step": 2, "mlp_only_layers": [3]}).experts.layers == (1, 5)
    assert read_config(MOE | {"num_local_experts": 9}, config={"num_experts": 10}, parts=10).experts.count == 10
    assert read_config(QWEN3_5).delta_net.layers == (0, 1, 2, 4)
    assert read_config(QWEN3_5).rotary_dim == 64
    assert read_config(QWEN3_5 | {"output_gate_type": "swish"}).delta_net == read_config(QWEN3_5).delta_net


@pytest.mark.parametrize(
    ("changes", "params", "name"),
    [
        (MOE | {"num_experts_per_tok": 9}, {}, "num_experts_per_tok"),
        (MOE, {"parts": 9}, "params.parts"),
        (MOE, {"config": {"router_aux_loss_coef": -1}}, "router_aux_loss_coef"),
        (MOE, {"lora": 2, "lora_targets": "q_proj,in_proj_qkv"}, "params.lora_targets"),
        (QWEN3_5, {"lora": 2, "frozen_layers": 4}, "params.lora_targets"),
        (QWEN3_5 | {"linear_num_key_heads": 5}, {}, "linear_num_key_heads"),
        (QWEN3_5 | {"layer_types": [SLIDING] * 5}, {}, "layer_types"),
        (QWEN3_5 | {"layer_types": [FULL] * 5}, {"config": {"full_attention_interval": 2}}, "full_attention_interval"),
        (QWEN3_5 | {"output_gate_type": "sigmoid"}, {}, "output_gate_type"),
        (QWEN3_5 | {"partial_rotary_factor": 2}, {}, "partial_rotary_factor"),
        (WRAPPER | {"quantization_config": {"quant_method": "awq"}}, {}, "quantization_config.quant_method"),
        (WRAPPER | {"text_config": None}, {}, "text_config"),
        (WRAPPER, {"config": {"text_config": {"rope_theta": 5}}}, "params.config.text_config"),
    ],
)
def test_an_invalid_sparse_or_hybrid_model_is_refused_by_name(changes, params, name):
    with pytest.raises(ValueError, match=f"{name} is"):
        read_config(changes, **params)


@pytest.mark.parametrize("rope", [YARN, YARN | MROPE])
def test_overrides_of_a_multimodal_model_go_to_its_language_model(rope):
    params = read_params(config={"rope_parameters": rope, "tie_word_embeddings": True})
    config = models.read_config(WRAPPER, params)[1]
    exported = models.expand_overrides(WRAPPER, params)
    assert (config.rope["rope_type"], config.rotary_dim, config.tie_word_embeddings) == ("yarn", 128, True)
    assert exported["text_config"]["rope_parameters"] == YARN | MROPE
    assert exported["tie_word_embeddings"] is exported["text_config"]["tie_word_embeddings"] is True


@pytest.mark.parametrize(
    ("params", "rows", "length", "is_chunked"),
    [
        ({}, 151936, 256, False),
        ({}, 151936, 264, True),
        ({}, 37, 776, True),
        ({"lora": 8}, 49152, 64, True),
        ({"lora": 8}, 37, 64, False),
        ({"lora": 8, "lora_head": True}, 49152, 64, False),
    ],
)
def test_large_logits_and_large_frozen_heads_are_chunked(params, rows, length, is_chunked):
    ctx = SimpleNamespace(VocabCrossEntropy=lambda head, reduction, chunk_size: bool(chunk_size))
    head = [SimpleNamespace(shape=(rows, 576), size=rows * 576)]
    assert components.create_loss(ctx, read_params(**params), head, [length]) == is_chunked


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("quant_method", method) for method in ("gptq", "awq", "compressed-tensors", "fbgemm_fp8", None)),
        ("fmt", "e5m2"),
        *(("weight_block_size", block) for block in (None, [128], [128, 0], [128.0, 128], ["128", "128"])),
    ],
    ids=str,
)
def test_only_block_scaled_fp8_is_accepted(name, value):
    fp8 = {"quant_method": "fp8", "weight_block_size": [128, 128], "modules_to_not_convert": ["lm_head"]}
    read_config({"quantization_config": fp8})
    with pytest.raises(ValueError, match=f"config.json: quantization_config.{name} is .*unquantized model") as error:
        read_config({"quantization_config": fp8 | {name: value}})
    assert "lm_head" not in str(error.value)
    with pytest.raises(ValueError, match=r"params\.config\.quantization_config is"):
        read_config({}, config={"quantization_config": fp8})
