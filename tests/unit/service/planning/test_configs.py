"""Parameter counts of Hugging Face configs, compared with those of transformers (see parameter_counts.py)."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.planning.accelerators import ClusterSpec, layer_seconds
from service.planning.configs import parse_config
from service.planning.devices import devices
from service.planning.families import MODEL_TYPES
from service.planning.parallel_config import (
    ParallelConfig,
    activation_bytes,
    count_cache_bytes,
    count_parameters,
    enumerate_configs,
)
from service.planning.plan import REACHED
from tests.unit.service.planning.parameter_counts import FIXTURE

REFERENCES = [json.loads(line) for line in FIXTURE.read_text().splitlines()]
PARALLEL = ParallelConfig(tensor=2, stages=1, copies=1, samples=16, micro_batch_count=1)
LLAMA = {"model_type": "llama"}
DEEPSEEK_V3 = {"model_type": "deepseek_v3", "max_position_embeddings": 163840, "num_nextn_predict_layers": 1}
DEEPSEEK_V3 |= {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
CHATGLM = {
    "model_type": "chatglm",
    "ffn_hidden_size": 13696,
    "hidden_size": 4096,
    "kv_channels": 128,
    "multi_query_group_num": 2,
    "num_attention_heads": 32,
    "num_layers": 28,
    "padded_vocab_size": 65024,
    "rmsnorm": True,
    "seq_length": 8192,
    "tie_word_embeddings": False,
}
QWEN3_VL_8B = {
    "model_type": "qwen3_vl",
    "text_config": {"intermediate_size": 12288, "num_hidden_layers": 36, "num_key_value_heads": 8},
    "tie_word_embeddings": False,
}


@pytest.mark.parametrize("model_type", MODEL_TYPES)
def test_every_accepted_family_matches_transformers_exactly(model_type):
    references = [item for item in REFERENCES if item["config"]["model_type"] == model_type]
    assert len(references) >= 7, "regenerate the reference counts"
    for item in references:
        assert parse_config(item["config"], length=19).model.weights == item["parameters"], item
        if item["length"]:
            assert parse_config(item["config"]).model.length == item["length"], item


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        (CHATGLM, "model_type 'chatglm'"),
        (CHATGLM | {"model_type": None}, "no model_type"),
        ({"model_type": "idefics3", "text_config": LLAMA}, "model_type 'idefics3'"),
        ({"model_type": "llava", "text_config": CHATGLM}, "text_config.model_type 'chatglm'"),
        ({"model_type": "gpt2", "add_cross_attention": True}, "add_cross_attention"),
        (LLAMA | {"per_layer_config": {"1": {"intermediate_size": 8}}}, "per_layer_config"),
        (LLAMA | {"layer_types": ["linear_attention"]}, "linear_attention"),
        (LLAMA | {"architectures": ["LlamaForSequenceClassification"]}, "LlamaForSequenceClassification"),
    ],
)
def test_untested_models_require_opting_in(config, cause):
    with pytest.raises(ValueError, match=f"{cause}.*--approximate"):
        parse_config(config)
    assert cause in parse_config(config, approximate=True).untested


def test_an_approximation_reads_common_field_names():
    """The reference is the sum of ChatGLM3-6B's matrices, biases and norms: transformers has no class for it."""
    assert parse_config(CHATGLM, approximate=True).model.weights == pytest.approx(6_243_584_000, rel=0.005)


@pytest.mark.parametrize(
    ("config", "problem"),
    [
        ({"model_type": "bloom"}, "max_position_embeddings is missing.*--length 2048"),
        (LLAMA | {"vocab_size": None}, "vocab_size is missing.*--set vocab_size=NUMBER"),
        (LLAMA | {"tie_word_embeddings": "false"}, "tie_word_embeddings is 'false'"),
        ({"model_type": "gpt2", "n_head": 7}, "768 is not divisible by num_attention_heads 7"),
        ({"model_type": "ernie4_5_moe", "moe_num_experts": 64}, "ernie4_5_moe config has moe_num_experts=64"),
        ({"model_type": "dbrx", "ffn_config": {"moe_num_experts": 16}}, "mixture-of-experts"),
        ({"model_type": "qwen3_moe", "num_experts": 4}, "num_experts_per_tok is 8"),
        ({"model_type": "qwen3_moe", "mlp_only_layers": 0}, "mlp_only_layers is 0"),
        ({"model_type": "deepseek_v3", "num_key_value_heads": 8}, "num_key_value_heads is 8"),
        ({"model_type": "glm4_moe_lite", "mlp_layer_types": ["dense"]}, "mlp_layer_types .* 47 entries"),
        ({"model_type": "qwen3_5_text", "layer_types": ["full_attention"]}, "layer_types .* 32 entries"),
        ({"is_encoder_decoder": True, "d_model": 512}, "decoder-only"),
    ],
)
def test_invalid_and_unsupported_configs_are_never_approximated(config, problem):
    with pytest.raises(ValueError, match=problem):
        parse_config(config, approximate=True)


def test_an_override_takes_effect_or_is_refused():
    assert parse_config({"model_type": "falcon", "n_embed": 71}, {"hidden_size": 142}).model.hidden == 142
    assert parse_config({"n_layer": 12}, {"model_type": "gpt2"}).model.weights == 124_439_808
    with pytest.raises(ValueError, match="--set head_dim: the planner does not use"):
        parse_config({"model_type": "gpt2"}, {"head_dim": 8})


def run_plan(folder, config, *options, encoding="utf-8"):
    (folder / "config.json").write_text(json.dumps(config), encoding=encoding)
    return CliRunner().invoke(app, ["plan", str(folder), "--device", "A100", "--ranks", "1", *options])


def test_the_output_labels_approximations_only(tmp_path):
    assert run_plan(tmp_path, CHATGLM).exit_code == 3
    for config, expected in ((CHATGLM, True), (LLAMA, False)):
        assert ("Approximation" in run_plan(tmp_path, config, "--approximate").stdout) is expected
        rows = json.loads(run_plan(tmp_path, config, "--approximate", "--json").stdout)
        assert {row["approximate"] for row in rows} == {expected}


def test_experts_cost_memory_by_their_number_and_time_by_the_active_ones(tmp_path):
    config = {"model_type": "qwen3_moe", "num_hidden_layers": 48, "head_dim": 128}  # Qwen3-30B-A3B
    assert "3,353,032,704 are active" in run_plan(tmp_path, config).stdout
    changes = {}, {"num_experts": 256}, {"num_experts_per_tok": 16}
    base, more, busier = (replace(parse_config(config, change, 2048).model, flash=True) for change in changes)
    assert measure_layer(more) < 1.1 * measure_layer(base) < 0.9 * measure_layer(busier)
    added = count_parameters(more, PARALLEL, 0, 1) - count_parameters(base, PARALLEL, 0, 1)
    assert added == pytest.approx(128 / PARALLEL.tensor * 3 * 2048 * 768, rel=1e-3)
    assert {item.tensor for item in enumerate_configs(parse_config(config, {"num_experts": 10}).model, 4, 4)} == {1, 2}


def test_linear_attention_is_linear_in_the_sequence_length():
    config = {"model_type": "qwen3_5_text", "layer_types": ["linear_attention"] * 32}
    for overrides, growth in (({}, 2), ({"full_attention_interval": 1}, 4)):
        short, long = (parse_config(config, overrides, length).model for length in (2**19, 2**20))
        for measure in (measure_layer, lambda model: activation_bytes(model, PARALLEL, "none")):
            assert measure(long) / measure(short) == pytest.approx(growth, rel=0.05)


def test_a_rank_holds_its_heads_and_experts_but_all_down_projections_and_routers():
    model = parse_config(DEEPSEEK_V3, {"first_k_dense_replace": 0}).model
    replicated = 7168 * (1536 + 512 + 64 + 256)
    heads = 128 * (1536 * 192 + 512 * 256 + 128 * 7168)
    experts = 257 * 3 * 7168 * 2048
    assert model.count_held(64) == pytest.approx(replicated + (heads + experts) / 64, rel=1e-5)
    assert model.count_held(256) == pytest.approx(replicated + heads + experts / 256, rel=1e-5)
    assert max(item.tensor for item in enumerate_configs(model, 512, 1)) == 256
    saved = [activation_bytes(model, replace(PARALLEL, tensor=tensor), "selective") for tensor in (8, 64)]
    assert saved[1] > 0.9 * saved[0], "every rank has rows for all of a token's experts"


@pytest.mark.parametrize("model_type", ["deepseek_v3", "glm4_moe", "glm4_moe_lite"])
def test_prediction_layers_count_only_on_request(model_type):
    config = {"model_type": model_type, "num_hidden_layers": 5, "num_nextn_predict_layers": 1}
    changes = {}, {"num_nextn_predict_layers": 2}, {"num_hidden_layers": 7}
    plain, predicting, deeper = (parse_config(config, change) for change in changes)
    hidden = plain.model.hidden
    assert (plain.omitted_predictors, predicting.omitted_predictors) == (1, 0)
    assert predicting.model.weights == deeper.model.weights + 2 * (2 * hidden + 3) * hidden


def test_a_prediction_layer_has_experts_even_after_dense_layers():
    config = {"model_type": "deepseek_v3", "num_hidden_layers": 3, "first_k_dense_replace": 3}
    predicting = parse_config(config, {"num_nextn_predict_layers": 1}).model
    deeper = parse_config(config, {"num_hidden_layers": 4}).model
    assert predicting.experts == deeper.experts
    assert len(deeper.experts.layers) == 1


def test_the_cache_of_a_rollout_batch_decides_whether_a_layout_fits(tmp_path):
    config = {"model_type": "qwen3", "num_hidden_layers": 36, "intermediate_size": 12288, "num_key_value_heads": 8}

    def plan(*options):
        return run_plan(tmp_path, config, "--length=2560", "--flash", "--batch=1", "--lora=8", *options).stdout

    assert "key-value cache of 24 GB" in plan("--rollout-batch-size=64")
    small, large = (json.loads(plan("--json", f"--rollout-batch-size={size}"))[0] for size in (64, 256))
    assert small["memory"] == pytest.approx(2 * 8.19e9 + 37 * 64 * 2560 * 2 * 8 * 128 * 2, rel=0.01)
    assert (small["fits"], large["fits"]) == (True, False)


def test_every_tensor_parallel_rank_has_the_compressed_cache_of_latent_attention():
    model = replace(parse_config(DEEPSEEK_V3, length=4096).model, rollout_batch_size=8)
    assert [count_cache_bytes(model, tensor) for tensor in (1, 8)] == [8 * 4096 * 640 * 2] * 2


LIMITATIONS = "cannot start", "all-to-all", "cross the network", "context parallelism", "quantized"


@pytest.mark.parametrize(
    ("config", "options", "expected"),
    [
        (DEEPSEEK_V3, "--ranks=1024 --length=4096", {"all-to-all", "cross the network", "quantized"}),
        (DEEPSEEK_V3, "--ranks=1 --length=4096", {"cannot start", "context parallelism", "quantized"}),
        (DEEPSEEK_V3, "--ranks=61 --lora=8", {"context parallelism", "quantized"}),
        (DEEPSEEK_V3, "--ranks=61 --lora=8 --length=4096 --rollout-batch-size=8", {"quantized"}),
        ({"model_type": "deepseek_v3", "num_hidden_layers": 4, "n_routed_experts": 16}, "--length=512", set()),
    ],
)
def test_the_plan_names_only_the_limitations_that_apply(tmp_path, config, options, expected):
    output = run_plan(tmp_path, config, "--device=910B", "--batch=1", "--flash", *options.split()).stdout
    assert {text for text in LIMITATIONS if text in output} == expected, output
    assert ("12,078 GB, which alone fill 210 devices" in output) == ("--lora" not in options and bool(expected))


def measure_layer(model):
    return layer_seconds(model, PARALLEL, "none", ClusterSpec(devices()["A100"], 1e10, REACHED))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_vision_language_model_is_planned_without_its_encoder(tmp_path, encoding):
    output = run_plan(tmp_path, QWEN3_VL_8B, encoding=encoding).stdout
    assert "8,190,735,360 parameters" in output
    assert "Language model only" in output
