"""Recovery from infrastructure faults, and reporting of user errors."""

import signal
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from service.install.commands import SERVICE
from service.settings import load_settings, service_mark
from tests.support.e2e.jobs import ONE, held, lived, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import Muster
from workers.host.process import marked

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]

TWO = {"initial": 2, "min": 1, "max": 2}


def get_events(muster: Muster, job: str, kind: str) -> list[str]:
    return [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == kind]


def test_excessive_output_is_truncated_without_blocking(muster: Muster) -> None:
    job = muster.submit(params={"fault": "flood"}, ranks=ONE, epochs=1)
    ended = muster.client.wait(job, 120)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    lines = muster.client.rows(job, "logs", search="log_mib_per_hour", limit=10)
    assert lines, "and where something is missing it says so"


def test_joining_rank_with_different_data_is_refused(muster: Muster, tmp_path: Path) -> None:
    ranks = {"initial": 1, "min": 1, "max": 2}
    job = muster.submit(
        params={"fault": "changing", "folder": str(tmp_path)}, ranks=ranks, shards=4, pace_ms=50, epochs=600
    )
    wait_step(muster, job, 2)
    muster.client.scale(job, 2)
    eventually(lambda: get_events(muster, job, "JOIN_FAILED"), 60)
    assert "differs in data" in get_events(muster, job, "JOIN_FAILED")[0]
    assert muster.client.job(job)["phase"] == "RUNNING"
    muster.client.cancel(job)
    muster.client.wait(job, 60)


@pytest.mark.endurance
def test_database_lock_is_tolerated(muster: Muster) -> None:
    job = muster.submit(ranks=ONE, epochs=40, pace_ms=20)
    wait_step(muster, job, 10)
    with closing(sqlite3.connect(load_settings(muster.home).home / "muster.db", isolation_level=None)) as backup:
        backup.execute("BEGIN IMMEDIATE")
        time.sleep(12)
        backup.execute("COMMIT")
    ended = muster.client.wait(job, 120)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert len(lived(muster, job)) == 1
    losses = muster.client.rows(job, "metrics", name="loss", limit=100_000)
    assert [row["step"] for row in losses] == list(range(1, ended["step"] + 1))


@pytest.mark.endurance
def test_hung_controller_is_replaced(muster: Muster) -> None:
    job = muster.submit(epochs=3000, pace_ms=20, ranks=TWO)
    wait_step(muster, job, 10)
    (stopped,) = muster.processes("controller")
    stopped.send_signal(signal.SIGSTOP)
    eventually(lambda: not stopped.is_running(), 60)
    before = muster.client.job(job)["step"]
    wait_step(muster, job, before + 10)
    assert len(lived(muster, job)) == 1, "the ranks never noticed"
    muster.client.cancel(job)
    muster.client.wait(job, 60)


def test_api_responds_during_a_ray_outage_and_the_job_resumes(muster: Muster, tmp_path: Path) -> None:
    job = muster.submit(params=held(tmp_path, 0.005), epochs=25, ranks=ONE)
    wait_step(muster, job, 38)  # the save of step 30 is complete
    mark = service_mark(muster.home)
    (head,) = [item for item in marked(mark, name=SERVICE) if item.name() == "gcs_server"]
    head.kill()
    for _ in range(20):
        began = time.monotonic()
        assert muster.client.job(job)["step"] >= 30
        assert time.monotonic() - began < 5
        time.sleep(0.2)
    eventually(lambda: len(lived(muster, job)) > 1, 180)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert lived(muster, job)[-1]["from_step"] >= 30
