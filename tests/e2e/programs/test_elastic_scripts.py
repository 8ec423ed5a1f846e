"""An unmodified script as an elastic job, through a real service and the CLI."""

import json
import os
import shutil
import signal

import pytest

from tests.elastic.runs import PROJECT
from tests.support.e2e.jobs import undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
HELD = """
import os, runpy, sys, time
import mindspore.dataset as ds

gate = sys.argv.pop(1)
batch = ds.Dataset.batch

def hold(features):
    time.sleep(0.1 if os.path.exists(gate) else 0)
    return features

ds.Dataset.batch = lambda rows, size: batch(rows.map(hold, "x"), size)
print("the script starts")
runpy.run_path("train.py", run_name="__main__")
"""
"""Runs train.py with samples that are slow while a file exists."""


def test_a_killed_and_rescaled_script_has_the_hash_of_one_rank(muster, tmp_path):
    code = shutil.copytree(PROJECT, tmp_path / "code")
    gate = tmp_path / "held"
    arguments = [str(gate), "--epochs", "24", "--shuffle"]
    (code / "held.py").write_text(HELD)
    (code / "job.yaml").write_text(json.dumps({"script": ["held.py", *arguments], "elastic": True, "shards": 2}))
    gate.touch()
    submitted = invoke(muster.home, "run", "--elastic", "--ranks", "2", "--detach", str(code / "held.py"), *arguments)
    job = submitted.stdout.strip()
    before = wait_step(muster, job, 3)
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)
    eventually(lambda: muster.client.job(job)["generation"] > before["generation"], 60)
    wait_ranks(muster, job, 2)
    assert "global batch size 8  workers 2" in invoke(muster.home, "status", job).stdout
    invoke(muster.home, "scale", job, "1")
    wait_ranks(muster, job, 1)
    gate.unlink()
    ended = muster.client.wait(job, 240)
    assert (ended["phase"], ended["step"], ended["faults"], ended["steps_redone"]) == ("SUCCEEDED", 120, 1, 0)
    assert ended["result"]["weights_sha256"] == undisturbed(code)["weights_sha256"]
    assert "the script starts" in invoke(muster.home, "logs", job, "--rank", "0").stdout
