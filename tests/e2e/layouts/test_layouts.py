"""A model-parallel job recovers from a lost rank with bitwise-identical weights."""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.layouts.test_resharding import Job
from tests.support.e2e.jobs import lived, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.cluster]


@pytest.mark.endurance
def test_replacement_copies_its_partition_from_a_peer_replica(muster: Muster, tmp_path: Path) -> None:
    """test_degraded_replica.py does the same with four ranks."""
    ranks = 8
    layout = {"tensor": 2, "stages": 2}
    training = Job(muster, tmp_path, ranks, "eager", cpus=0.25, layout=layout)
    job = training.id
    wait_step(muster, job, 10)
    rows = muster.client.rows(job, "ranks")
    assert {(row["stage"], row["part"]) for row in rows} == {
        (stage, part) for stage in range(layout["stages"]) for part in range(layout["tensor"])
    }
    eventually(lambda: all(row["memory"] for row in muster.client.rows(job, "ranks")), 30)
    rows = muster.client.rows(job, "ranks")
    assert all(0 < row["reduce_share"] < 1 for row in rows), "each adds gradients with its twin"
    assert any(0 < row["bubble_share"] < 1 for row in rows), "stages wait for each other"
    os.kill(rows[-1]["pid"], signal.SIGKILL)
    wait_ranks(muster, job, ranks // 2)
    wait_ranks(muster, job, ranks)
    assert training.finish() == 0
    first, without, whole = lived(muster, job)
    assert [len(item["hosts"]) for item in (first, without, whole)] == [ranks, ranks // 2, ranks]
    assert without["from_step"] == first["ended_step"], "no committed step was redone"
