"""The model families, compared with transformers and peft (finetune/generate.py and generate_qwen.py)."""

import os
import shutil
import signal

import numpy as np
import pytest
from safetensors import safe_open

from tests.fork_servers import SERVERS
from tests.numerics.forked import run_module
from tests.numerics.runs import train
from tests.numerics.test_export import open_checkpoint, slow
from tests.numerics.test_finetune import FIXTURES, LORA, PROGRAM, describe_job
from tests.numerics.test_resharding import REPLICATED, STAGES, change_layout, wait_steps
from workers.common.local_spec import read_spec
from workers.local import LocalRun
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
REFERENCES = {"mistral": 0, "gemma3_text": 0, "qwen2-sliding": 3, "qwen3-sliding": 0}
REFERENCES |= {"qwen3_moe": 0, "qwen3_5_text": 0, "qwen3_5_moe": 0}
"""For each model, a LoRA rank that has a reference."""
TOLERANCE = 1e-4
SAMPLED = pytest.mark.sample(1, group="families")
"""Every CI run compares the logits of all families, and test_adapters.py trains a mixture of experts."""


def test_logits_match_transformers(tmp_path):
    run_module("tests.numerics.finetune.logits", tmp_path, *REFERENCES, folder=tmp_path)
    for model, rank in REFERENCES.items():
        with np.load(FIXTURES / f"{model}-{rank}.npz") as expected:
            logits = np.load(tmp_path / f"{model}.npy")
            np.testing.assert_allclose(logits, expected["logits"], rtol=0, atol=TOLERANCE, err_msg=model)


def describe_reference_job(model, params, **spec):
    if model.startswith("qwen3_"):  # the load-balancing loss depends on the documents in a micro-batch
        params = {
            "data": str(FIXTURES / "few_tokens.jsonl"),
            "learning_rate": 0.002,
            "pack": "moe" not in model,
        } | params
        spec |= {"shards": 2, "shard_batch": 1}
    return describe_job(model, params, epochs=20, **spec)


def train_and_compare(scratch, model, params, ranks=1, **spec):
    """Compare 20 losses and the exported weights with the reference, and return the hash."""
    run = train(PROGRAM, ranks, scratch, **describe_reference_job(model, params, **spec))
    write_files(scratch / "hf", encode_folder(*open_checkpoint(scratch), {}, "hf"))
    with safe_open(scratch / "hf" / "model.safetensors", "numpy") as file:
        names = file.keys()
        found = {name: file.get_tensor(name) for name in names if ".visual." not in name}
    found["losses"] = [record.value for record in run.records if record.name == "loss"][:20]  # the first rank's
    with np.load(FIXTURES / f"{model}-{params.get('lora', 0)}.npz") as expected:
        assert set(names) == expected.keys() - {"logits", "losses"}
        for name, values in found.items():
            np.testing.assert_allclose(values, expected[name], rtol=0, atol=TOLERANCE, err_msg=name)
    return run.result.weights_sha256


@pytest.mark.parametrize(
    ("model", "params", "spec"),
    [
        pytest.param("mistral", LORA, {}, marks=SAMPLED),
        pytest.param("qwen3_5_text", {}, {}, marks=SAMPLED),
        slow("qwen3-sliding", {"length": 1024}, {"execution": "eager"}),
        slow("gemma3_text", {"pack": False}, {"execution": "eager"}),
    ],
)
def test_training_matches_transformers(tmp_path, model, params, spec):
    train_and_compare(tmp_path, model, params, **spec)


def train_with_disruptions(scratch, model, params, **spec):
    """Change from tensor to pipeline to data parallelism, lose one of the two ranks, and return the hash."""
    spec = describe_reference_job(model, params, layout={"tensor": 2}, pace_ms=60, **spec)
    run = LocalRun(read_spec(PROGRAM) | spec, PROGRAM, 2, scratch, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        wait_steps(run, 1)
        change_layout(run, STAGES)
        change_layout(run, REPLICATED)
        os.kill(run.ranks[0].report.pid, signal.SIGKILL)
        assert run.wait_all(("parked", "finished"), 3, [1]) == "parked"
        run.send_plan(4, [1])
        run.wait_all(("finished",), 4, [1])
    finally:
        run.end()
    return run.ranks[1].report.result.weights_sha256


@pytest.mark.parametrize(
    ("model", "params", "execution"),
    [
        pytest.param("gemma3_text", {}, "blocks", marks=SAMPLED),
        pytest.param("qwen3_5_moe", LORA, "eager", marks=SAMPLED),
        pytest.param("qwen3_moe", {"parts": 3}, "blocks", marks=SAMPLED),  # more partitions than key-value heads
        slow("gemma3_text", LORA, "blocks"),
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
    single = train_and_compare(tmp_path / "single", model, params := {"parts": 2} | params, execution=execution)
    assert train_with_disruptions(tmp_path / "disrupted", model, params, execution=execution) == single


@pytest.mark.endurance
@pytest.mark.parametrize("model", ["mistral", "gemma3_text", "qwen3_5_moe"])
def test_optimizer_sharding_and_recomputation_keep_the_hash(tmp_path, model):
    single = train_and_compare(tmp_path / "single", model, {})
    assert train_and_compare(tmp_path / "sharded", model, {}, 2, layout={"optimizer": 2}, recompute="all") == single


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("params", "spec", "tolerance"),
    [
        ({}, {"precision": {"compute": "fp16", "loss_scale": 8}}, 0.03),
        ({"blockwise_above": 16}, {"environment": {"MUSTER_ROAD": "copied"}, "recompute": "all"}, TOLERANCE),
        ({"lora_dropout": 1e-3}, {}, 0.03),
    ],
    ids=["fp16", "copying mode", "dropout"],
)
def test_sparse_hybrid_losses_follow_transformers_in_other_modes(tmp_path, params, spec, tolerance):
    job = describe_reference_job("qwen3_5_moe", LORA | params, execution="eager", **spec) | {"epochs": 3}
    losses = [record.value for record in train(PROGRAM, 1, tmp_path, **job).records if record.name == "loss"]
    with np.load(FIXTURES / "qwen3_5_moe-3.npz") as expected:
        np.testing.assert_allclose(losses, expected["losses"][:3], rtol=0, atol=tolerance)


@pytest.mark.endurance
def test_an_edited_recipe_with_experts_passes_the_conformance_check(tmp_path, monkeypatch):
    monkeypatch.delenv("MUSTER_CONFORMANCE")
    with (shutil.copytree(PROGRAM, tmp_path / "code") / "training.py").open("a") as file:
        file.write("# edited\n")
    job = describe_reference_job("qwen3_5_moe", LORA, execution="eager") | {"epochs": 3}
    assert train(tmp_path / "code", 1, tmp_path / "run", **job).result.conformance[0].outcome == "passed"
