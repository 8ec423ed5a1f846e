"""The model families, compared with transformers and peft in one PyTorch process, and across layouts.

A test's id is the seed of its draw. To replay draw 123:

    TEST_SEED=123 make one T="tests/numerics/recipes/test_families.py::test_many_draws_match_transformers[seed=123]"
"""

import json
import shutil
from dataclasses import replace
from itertools import count

import numpy as np
import pytest

from tests.cann.node import create_node
from tests.numerics.finetune import deepseek
from tests.numerics.finetune.draws import count_experts, make_draw, select_covering_seeds
from tests.numerics.recipes.recipe_runs import measure_errors, start_reference, train_with_disruptions
from tests.numerics.recipes.test_adapters import export_both
from tests.numerics.recipes.test_dpo import list_values
from tests.numerics.recipes.test_finetune import FIXTURES, LORA, PROGRAM, describe_job
from tests.numerics.training.test_averaging import export
from tests.numerics.training.test_export import open_checkpoint, slow
from tests.support.messages import has_code, pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from tests.support.selection.repeats import LOCAL
from tests.support.selection.sampling import draw_seeds, session_seed
from tests.unit.workers.weights.test_adapters import read_tensor
from workers.common.errors import ExportError
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
MODELS = sorted(file.parent.name for file in FIXTURES.glob("*/config.json"))
TOLERANCE = 1e-3
"""For the relative error of each tensor. Correct draws have about 1e-5, and a wrong formula gives more than 1e-2."""


@pytest.fixture(scope="module")
def reference():
    with start_reference() as call:
        yield call


def test_logits_match_transformers(reference, tmp_path):
    ids = json.loads((FIXTURES / "tokens.jsonl").read_text().splitlines()[0])["input_ids"][:24]
    run_module("tests.numerics.finetune.logits", tmp_path, json.dumps(ids), *MODELS, folder=tmp_path)
    for model in MODELS:
        expected = reference("compute_logits", FIXTURES / model, ids)
        np.testing.assert_allclose(np.load(tmp_path / f"{model}.npy"), expected, rtol=0, atol=1e-4, err_msg=model)


def check_draw(reference, seed, folder, tolerance=TOLERANCE, options=None, **spec):
    draw = make_draw(seed)
    draw = replace(draw, params=draw.params | (options or {}))
    try:
        errors = measure_errors(reference, draw, folder, tolerance, **spec)
        assert not {name: error for name, error in errors.items() if not error <= tolerance}
    except Exception as error:
        error.add_note("\n".join(map(str, (draw.config, draw.files, draw.params, draw.spec))))
        raise


@draw_seeds(select_covering_seeds(session_seed(), 4))
def test_draws_match_transformers(reference, tmp_path, seed):
    check_draw(reference, seed, tmp_path)


STACKED_DRAWS = {
    "a matrix per expert, all weights": pytest.param(358, marks=pytest.mark.sample(1, group="stacked experts")),
    "a matrix per expert, adapters": pytest.param(202, marks=pytest.mark.sample(1, group="stacked experts")),
    "stacked files, all weights": slow(247),
    "stacked files, adapters of one projection": slow(151),
    "a reference that shares the frozen weights": slow(176),
    "a reference with its own weights": slow(245),
}


@pytest.mark.parametrize("seed", STACKED_DRAWS.values(), ids=list(STACKED_DRAWS))
def test_stacked_experts_on_npus_match_transformers(reference, tmp_path, seed):
    draw = make_draw(seed)
    assert min(count_experts(draw.config), draw.params["parts"]) > 1, "the draws have changed"
    on_npus = {"resources": {"npu": 1}, "environment": create_node(tmp_path, 2, tracing=False).variables}
    check_draw(reference, seed, tmp_path, options={"stack_experts": True}, **on_npus)


@pytest.mark.endurance
@pytest.mark.parametrize(("seed", "kernels"), [(202, 0), (202, 1), (358, 1)])
def test_stacked_experts_on_cpus_match_transformers(reference, tmp_path, seed, kernels):
    """A job that continues or clones one of NPUs has them."""
    check_draw(reference, seed, tmp_path, options={"stack_experts": True, "kernels": kernels})


def find_eager_seed(is_wanted):
    draws = map(make_draw, count())
    return next(
        draw.seed for draw in draws if draw.ranks == 1 and draw.spec["execution"] == "eager" and is_wanted(draw)
    )


def has_default_targets_in_both_mlps(draw):
    has_both = 0 < draw.config.get("first_k_dense_replace", 0) < draw.config["num_hidden_layers"]
    return has_both and draw.params.get("lora_targets", ()) is None and "frozen_layers" not in draw.params


def test_the_default_adapter_of_latent_attention_matches_peft(reference, tmp_path):
    check_draw(reference, find_eager_seed(has_default_targets_in_both_mlps), tmp_path)
    config = json.loads((tmp_path / "peft" / "adapter_config.json").read_text())
    expected = {f"mlp.{parent}{name}_proj" for parent in ("", "shared_experts.") for name in ("up", "down")}
    assert {name.split(".", 3)[3] for name in config["target_modules"]} == expected
    assert "target_parameters" not in config


def test_telechat3_is_exported_as_a_llama_with_the_same_logits(reference, tmp_path):
    check_draw(reference, find_eager_seed(lambda draw: draw.config["model_type"] == "telechat3"), tmp_path)
    assert json.loads((tmp_path / "hf" / "config.json").read_text())["model_type"] == "llama"


@pytest.mark.endurance
@draw_seeds(range(session_seed(), session_seed() + 96))
def test_many_draws_match_transformers(reference, tmp_path, seed):
    check_draw(reference, seed, tmp_path)


@pytest.mark.endurance
@pytest.mark.parametrize("seed", [0, 1, 79], ids=["llama", "blockwise qwen2", "qwen3_5_moe"])
@pytest.mark.parametrize(
    ("spec", "tolerance"),
    [
        ({"precision": {"compute": "fp16", "loss_scale": 8}}, 0.05),
        ({"environment": {"MUSTER_TRANSFER_MODE": "copied"}}, TOLERANCE),
    ],
    ids=["fp16", "copying mode"],
)
def test_other_modes_match_transformers(reference, tmp_path, seed, spec, tolerance):
    """The seeds are fixed, because rounding to fp16 often selects another expert."""
    check_draw(reference, seed, tmp_path, tolerance, **spec)


@pytest.mark.parametrize(
    ("model", "ranks"),
    [
        pytest.param("deepseek_v3", 1, marks=pytest.mark.sample(1, group="continued experts")),
        pytest.param("qwen3", 1, marks=pytest.mark.endurance),
        *(
            pytest.param(model, 2, marks=pytest.mark.endurance)
            for model in ("deepseek_v3", "glm4", "glm4_moe", "glm4_moe_lite")
        ),
    ],
)
def test_a_fine_tune_of_fp8_weights_has_complete_exports(reference, tmp_path, model, ranks):
    """The base has the published format, with an MTP layer if its family has one, and gets a new token."""
    reference("write_fp8_model", base := tmp_path / "model", model)
    data = str(FIXTURES / "few_tokens.jsonl")
    common = {"model": str(base), "data": data, "validation_data": data, "warmup": 0, "parts": 2}
    params = common | LORA | {"add_tokens": "<new>"}
    spec = {"epochs": 2, "shards": 1, "shard_batch": 2, "execution": "eager"}
    run = train(PROGRAM, ranks, tmp_path, **describe_job(None, params, layout={"tensor": ranks}, **spec))
    assert not has_code("\n".join(run.reports[0].notes), "weights_unused")
    assert has_code("\n".join(run.reports[0].notes), "weights_mtp_copied") == (model not in ("qwen3", "glm4"))
    export_both(tmp_path)
    initial, *_, final = list_values(run, "eval_loss")
    assert final < initial - 0.01
    assert reference("evaluate_fp8_exports", tmp_path, data) == pytest.approx([initial, final, final], abs=1e-5)
    if ranks > 1:
        params = common | {"adapter": str(tmp_path / "peft")}
        continued = train(PROGRAM, 1, tmp_path / "continued", **describe_job(None, params, **spec))
        assert list_values(continued, "eval_loss")[0] == pytest.approx(final, abs=1e-5)


@pytest.mark.endurance
def test_an_updated_bias_is_in_the_merged_model_and_refuses_an_adapter(tmp_path):
    params = LORA | {"data": str(FIXTURES / "few_tokens.jsonl"), "bias_update_rate": 0.001}
    train(PROGRAM, 1, tmp_path, **describe_job("glm4_moe", params, epochs=1, execution="eager"))
    write_files(tmp_path / "hf", encode_folder(*open_checkpoint(tmp_path), {}, "hf", "bf16"))
    name = "model.layers.1.mlp.gate.e_score_correction_bias"
    change = read_tensor(tmp_path / "hf", name) - read_tensor(FIXTURES / "glm4_moe", name)
    assert set(np.abs(change.astype(float)).round(6)) - {0} == {0.001}
    with pytest.raises(ExportError, match=pattern("export_incomplete_adapter", names=name)):
        encode_folder(*open_checkpoint(tmp_path), {}, "peft")


def describe_family_job(model, params, **spec):
    if model.startswith("qwen3_"):  # these are slower
        params = {
            "data": str(FIXTURES / "few_tokens.jsonl"),
            "learning_rate": 0.002,
            "pack": "moe" not in model,
        } | params
        spec |= {"shards": 2, "shard_batch": 1}
    return describe_job(model, params, **{"epochs": 20} | spec)


def compute_hash(scratch, model, params, ranks=1, **spec):
    return train(PROGRAM, ranks, scratch, **describe_family_job(model, params, **spec)).result.weights_sha256


@pytest.mark.parametrize(
    ("model", "params", "execution"),
    [
        pytest.param("gemma3_text", {}, "blocks", marks=LOCAL),
        pytest.param("qwen3_5_moe", LORA, "eager", marks=LOCAL),
        pytest.param("qwen3_moe", {"parts": 3}, "blocks", marks=LOCAL),  # more partitions than key-value heads
        slow("gemma3_text", LORA, "blocks"),
        slow("glm4", LORA, "blocks"),
        slow("glm4_moe", {"bias_update_rate": 0.02}, "blocks"),
        slow("glm4_moe_lite", LORA, "blocks"),
        slow("mistral", {}, "blocks"),
        slow("mistral", LORA, "blocks"),
        slow("qwen2-sliding", LORA, "blocks"),
        slow("qwen3-sliding", {}, "blocks"),
        slow("qwen3_moe", LORA, "blocks"),
        slow("qwen3_5_text", LORA, "blocks"),
        slow("qwen3_5_moe", {}, "blocks"),
    ],
)
def test_layout_changes_and_a_lost_rank_keep_the_hash(tmp_path, model, params, execution):
    single = compute_hash(tmp_path / "single", model, params := {"parts": 2} | params, execution=execution)
    assert (
        train_with_disruptions(tmp_path / "disrupted", describe_family_job(model, params, execution=execution))
        == single
    )


@LOCAL
def test_a_changing_bias_and_multi_token_prediction_keep_the_hash(tmp_path):
    job = deepseek.describe_job(tmp_path, execution="eager")
    single = train(PROGRAM, 1, tmp_path / "single", **job).result.weights_sha256
    assert train_with_disruptions(tmp_path / "disrupted", job) == single


@LOCAL
def test_a_rollback_restores_the_bias(tmp_path):
    limits = {"window": 3, "gradient_factor": 1.01, "rollback_steps": 2}  # ordinary steps become spikes
    job = deepseek.describe_job(tmp_path, execution="eager", steps=10, shards=1, checkpoint={"keep_every": 1})
    train(PROGRAM, 1, tmp_path, **job, on_anomaly="rollback", anomaly=limits)
    bad, restored = open_checkpoint(tmp_path)[1].manifest["head"]["history"]["dropped"][0]
    biases = {step: read_biases(tmp_path, step) for step in (restored, bad - 1, bad)}
    assert biases[bad] == biases[restored] != biases[bad - 1]


def read_biases(folder, step):
    return {
        name: value.tolist() for name, value in export(folder, step).items() if name.endswith("e_score_correction_bias")
    }


@pytest.mark.endurance
@pytest.mark.parametrize("model", ["mistral", "gemma3_text", "qwen3_5_moe"])
def test_optimizer_sharding_and_recomputation_keep_the_hash(tmp_path, model):
    single = compute_hash(tmp_path / "single", model, {})
    assert compute_hash(tmp_path / "sharded", model, {}, 2, layout={"optimizer": 2}, recompute="all") == single


@pytest.mark.endurance
def test_slight_dropout_in_experts_changes_the_losses_slightly(tmp_path):
    losses = []
    for dropout in (0, 1e-3):
        job = describe_family_job("qwen3_5_moe", LORA | {"lora_dropout": dropout}, execution="eager", epochs=3)
        run = train(PROGRAM, 1, tmp_path / str(dropout), **job)
        losses.append([record.value for record in run.records if record.name == "loss"])
    assert losses[0] != losses[1]
    np.testing.assert_allclose(*losses, rtol=0, atol=0.03)


@pytest.mark.endurance
def test_an_edited_recipe_with_experts_passes_the_conformance_check(tmp_path, monkeypatch):
    monkeypatch.delenv("MUSTER_CONFORMANCE")
    with (shutil.copytree(PROGRAM, tmp_path / "code") / "training.py").open("a") as file:
        file.write("# edited\n")
    job = describe_family_job("qwen3_5_moe", LORA, execution="eager", epochs=3)
    assert train(tmp_path / "code", 1, tmp_path / "run", **job).result.conformance[0].outcome == "passed"
