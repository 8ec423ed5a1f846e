"""Hashes and memory at real sizes. The tests download SmolLM2-135M, and need 15 GB of memory and 17 GB of disk."""

import json
import os
import shutil
import signal
from contextlib import suppress
from math import isfinite
from pathlib import Path

import numpy as np
import pytest

from tests.support.e2e.jobs import undisturbed
from tests.support.eventually import eventually
from tests.support.service_fixture import cli
from workers.memory.system import read_counters
from workers.recipes.finetune import FOLDER
from workers.tools.tiny_model import write_tiled_model

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
SMOLLM2 = {"model": "HuggingFaceTB/SmolLM2-135M-Instruct", "length": 16, "parts": 3}
SMOLLM2_STEPS = 8
QWEN3_4B = {"vocab_size": 151936, "hidden_size": 2560, "intermediate_size": 9728, "num_hidden_layers": 36}
QWEN3_4B |= {"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128}
QWEN3_4B |= {"model_type": "qwen3", "tie_word_embeddings": True, "dtype": "bfloat16"}
RANKS = 4
LIMIT_BYTES = 3_500_000_000
TIMEOUT_SECONDS = 1200


def describe_job(folder, vocab_size, params, **spec):
    """Return a spec that trains on random tokens at a constant learning rate."""
    np.save(folder / "tokens.npy", np.random.default_rng(0).integers(0, vocab_size, 2000, np.int32))
    common = {"data": str(folder / "tokens.npy"), "validation": 0, "schedule": "constant", "warmup": 0}
    return {"params": common | params, "epochs": None, "shard_batch": 1, "checkpoint": {"every_seconds": 0}} | spec


def submit(muster, ranks, spec):
    return muster.submit(FOLDER, **spec, ranks={"initial": ranks, "min": ranks, "max": ranks})


def finish(muster, job):
    """Return a job's hash, and delete its checkpoints."""
    ended = muster.client.wait(job, TIMEOUT_SECONDS)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert isfinite(ended["metrics"]["loss"])
    muster.client.delete(job)
    return ended["result"]["weights_sha256"]


def kill_rank(muster, job):
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)


@pytest.fixture(scope="module")
def smollm2(tmp_path_factory):
    return describe_job(tmp_path_factory.mktemp("smollm2"), 49152, SMOLLM2, steps=SMOLLM2_STEPS, shards=2)


@pytest.mark.parametrize(
    ("ranks", "layout"), [(2, {}), (2, {"stages": 2}), (3, {"stages": 3}), (3, {"tensor": 3}), (2, {"optimizer": 2})]
)
def test_smollm2_has_the_hash_of_one_rank(muster, smollm2, ranks, layout):
    job = submit(muster, ranks, smollm2 | {"layout": layout})
    assert finish(muster, job) == undisturbed(FOLDER, **smollm2)["weights_sha256"]


def wait_for_training(muster, job, after, layout, step=0):
    """Wait until a generation later than `after` trains in `layout` and has reached `step`. Return its number."""
    for status in muster.client.watch(job, TIMEOUT_SECONDS, every=0.2):
        for row in muster.client.rows(job, "generations")[-1:]:
            is_training = row["state"] == "LIVE" and row["number"] > after and row["from_step"] < SMOLLM2_STEPS
            if is_training and layout.items() <= (row["layout"] or {}).items() and status["step"] >= step:
                return row["number"]
    raise AssertionError(f"the job ended before all faults were injected: {muster.client.job(job)['reason']}")


def test_smollm2_keeps_its_hash_through_kills_and_layout_changes(muster, smollm2):
    """The first replacement copies the state from its peer, and the second restores a checkpoint."""
    paced = {"pace_ms": 1500, "checkpoint": {"every_seconds": 0, "every_steps": 4, "keep": 1}}
    job = submit(muster, 2, smollm2 | paced)
    generation = wait_for_training(muster, job, 0, {}, step=1)
    for layout, step in (({"stages": 2}, 5), ({"tensor": 2}, 0)):
        kill_rank(muster, job)
        generation = wait_for_training(muster, job, generation, {})
        muster.client.layout(job, **layout)
        generation = wait_for_training(muster, job, generation, layout, step)
    assert finish(muster, job) == undisturbed(FOLDER, **smollm2)["weights_sha256"]


@pytest.fixture
def qwen3_4b(tmp_path):
    """The spec of LoRA on 8 GB of generated weights."""
    model = write_tiled_model(tmp_path / "model", QWEN3_4B)
    params = {"model": str(model), "lora": 8, "lora_targets": "all-linear", "length": 512}
    params |= {"parts": RANKS, "blockwise_above": 256}
    spec = {"resources": {"memory": LIMIT_BYTES}, "limits": {"start": 900, "step": 600, "stop": 600}}
    yield describe_job(tmp_path, QWEN3_4B["vocab_size"], params, steps=2, shards=1, recompute="all", **spec)
    shutil.rmtree(model)


def predict_peaks(muster, spec):
    changes = [f"--set={name}={json.dumps(value)}" for name, value in spec.items()]
    done = cli(muster.home, "plan", str(FOLDER), f"--ranks={RANKS}", "--json", *changes)
    assert done.returncode == 0, done.stderr
    return next(each["rank_memory"] for each in json.loads(done.stdout) if each["tensor"] == RANKS)


def watch_peaks(muster, job, peaks, is_done=lambda: False):
    """Raise `peaks` to each rank's peak RSS, until `is_done` or the job's end."""

    def sample():
        for row in muster.client.rows(job, "ranks"):
            with suppress(OSError, KeyError):  # the rank has not started, or has exited
                peak = read_counters(Path(f"/proc/{row['pid']}/status"))["VmHWM"]
                peaks[row["rank"]] = max(peaks[row["rank"]], peak)
        return is_done() or muster.client.job(job)["phase"] in ("SUCCEEDED", "FAILED")

    eventually(sample, TIMEOUT_SECONDS)


@pytest.mark.timeout(7200)
def test_qwen3_4b_stays_within_its_planned_memory_and_resumes_after_a_kill(muster, qwen3_4b):
    planned = predict_peaks(muster, qwen3_4b)
    spec = qwen3_4b | {"layout": {"tensor": RANKS}}
    peaks = [0] * RANKS
    watch_peaks(muster, job := submit(muster, RANKS, spec), peaks)
    expected = finish(muster, job)

    job = submit(muster, RANKS, spec | {"checkpoint": {"every_seconds": 0, "every_steps": 1}, "pace_ms": 3000 * RANKS})
    watch_peaks(muster, job, peaks, lambda: muster.client.rows(job, "checkpoints"))
    kill_rank(muster, job)
    watch_peaks(muster, job, peaks)
    assert muster.client.rows(job, "generations")[-1]["from_step"] == 1
    assert finish(muster, job) == expected
    assert max(peaks) <= LIMIT_BYTES
    assert planned == pytest.approx(peaks, rel=0.1)
