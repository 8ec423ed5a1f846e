"""Hang detection raises no false alarm during compilations, evaluations and checkpoints under CPU contention."""

import os
import subprocess
import sys

import pytest

from tests.support.service_fixture import DIGITS

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
LOOPS_PER_CORE = 2
SPEC = {
    "ranks": {"initial": 2, "min": 1, "max": 2},
    "shards": 4,
    "shard_batch": 16,
    "epochs": 6,
    "evaluate_every": 7,
    "checkpoint": {"every_steps": 5, "every_seconds": 0},
}


@pytest.fixture
def busy_cores():
    count = LOOPS_PER_CORE * len(os.sched_getaffinity(0))
    loops = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    yield
    for process in loops:
        process.kill()
        process.wait()


@pytest.mark.parametrize("number", range(10))
def test_no_generation_ends_early_on_busy_cores(muster, busy_cores, number):
    job = muster.submit(DIGITS, **SPEC, seed=number)
    assert muster.client.wait(job, 600)["phase"] == "SUCCEEDED"
    assert [row["cause"] for row in muster.client.rows(job, "generations") if row["outcome"] != "FINISHED"] == []
