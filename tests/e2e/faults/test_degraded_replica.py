"""A replica that loses a rank gets a replacement, or keeps training degraded while there is no capacity for one."""

import os
import signal
from typing import Any

import pytest

from tests.support.e2e.jobs import closed, held, lived, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.ranks.runs import SPREAD
from tests.support.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
STEPS: dict[str, Any] = {"epochs": None, "steps": 80, "shards": 4}


def list_partitions(muster: Muster, job: str) -> list[tuple[int, int]]:
    return [(row["stage"], row["part"]) for row in muster.client.rows(job, "ranks")]


@pytest.mark.parametrize(("degree", "replica"), [("tensor", [(0, 0), (0, 1)]), ("stages", [(0, 0), (1, 0)])])
def test_a_lost_rank_is_replaced_or_its_replica_trains_degraded(muster: Muster, tmp_path, degree, replica) -> None:
    layout = {degree: 2, "min": 1}
    gate = held(tmp_path, 0.06)
    job = muster.submit(SPREAD, **STEPS, ranks={"initial": 4}, layout=layout, params=gate, resources={"cpu": 1})
    wait_step(muster, job, 1)
    wait_ranks(muster, job, 4)
    assert list_partitions(muster, job) == 2 * replica
    eventually(lambda: all(row["memory"] and row["reduce_share"] for row in muster.client.rows(job, "ranks")), 30)
    rows = muster.client.rows(job, "ranks")
    assert all(0 < row["reduce_share"] < 1 for row in rows), "each rank all-reduces with its data-parallel peer"

    os.kill(rows[-1]["pid"], signal.SIGKILL)
    wait_ranks(muster, job, 2)
    wait_ranks(muster, job, 4)  # the replacement has copied its partition from the other replica

    with closed(muster):
        os.kill(muster.client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
        wait_ranks(muster, job, 3)
        assert list_partitions(muster, job) == [*replica, (0, 0)]
    wait_ranks(muster, job, 4)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    first, *others = lived(muster, job)
    assert [len(generation["hosts"]) for generation in (first, *others)] == [4, 2, 4, 2, 3, 4]
    assert all(generation["is_in_place"] for generation in others)
    assert others[0]["from_step"] == first["ended_step"]
    alone = undisturbed(SPREAD, **STEPS)
    assert {name: ended["result"][name] for name in alone} == alone
