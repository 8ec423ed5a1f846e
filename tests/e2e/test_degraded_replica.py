"""A degraded replica keeps training while there is no capacity for a replacement rank."""

import os
import signal
from typing import Any

import pytest

from tests.e2e.jobs import closed, held, lived, undisturbed, wait_ranks, wait_step
from tests.numerics.runs import SPREAD
from tests.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
STEPS: dict[str, Any] = {"epochs": None, "steps": 150}


def test_no_rank_idles_while_a_replica_is_incomplete(muster: Muster, tmp_path) -> None:
    layout = {"tensor": 2, "min": 1}
    gate = held(tmp_path, 0.03)
    job = muster.submit(SPREAD, **STEPS, ranks={"initial": 4}, layout=layout, params=gate, resources={"cpu": 1})
    wait_step(muster, job, 1)
    with closed(muster):
        os.kill(muster.client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
        wait_ranks(muster, job, 3)
        assert [row["part"] for row in muster.client.rows(job, "ranks")] == [0, 1, 0]
    wait_ranks(muster, job, 4)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    assert [len(generation["hosts"]) for generation in lived(muster, job)] == [4, 2, 3, 4]
    alone = undisturbed(SPREAD, **STEPS)
    assert {name: ended["result"][name] for name in alone} == alone
