"""A script that joins through MindSpore's scheduler process, as on accelerators, on a real service."""

import psutil
import pytest

from tests.e2e.programs.test_scripts import OFTEN, run
from tests.support.e2e.jobs import lived, wait_ranks, wait_step
from tests.support.eventually import eventually

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]


def find_scheduler(muster, job):
    rank = psutil.Process(muster.client.rows(job, "ranks")[0]["pid"])
    (scheduler,) = [child for child in rank.children() if "scheduler_main" in " ".join(child.cmdline())]
    return scheduler


def is_gone(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_script_survives_the_death_of_its_scheduler_and_a_rescale(muster):
    fields = {"environment": {"MUSTER_RENDEZVOUS": "scheduler"}, "ranks": {"initial": 2, "min": 1}}
    job = run(muster, "callbacks/train.py", "5", "0.1", checkpoint=OFTEN, **fields)
    wait_step(muster, job, 15)
    find_scheduler(muster, job).kill()
    eventually(lambda: len(lived(muster, job)) > 1, 120)
    wait_step(muster, job, 40)
    second = find_scheduler(muster, job)
    muster.client.scale(job, 1)
    wait_ranks(muster, job, 1)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    generations = [row for row in lived(muster, job) if not row["is_closing"]]
    assert [(len(row["hosts"]), row["outcome"]) for row in generations] == [
        (2, "STARTUP"),
        (2, "RESCALE"),
        (1, "FINISHED"),
    ]
    assert 10 <= generations[1]["from_step"] < generations[2]["from_step"]
    assert any("scheduler process exited (signal 9)" in event["text"] for event in muster.client.rows(job, "events"))
    assert is_gone(second)
