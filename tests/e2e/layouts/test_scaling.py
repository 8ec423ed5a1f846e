"""Autoscaling and load balancing follow capacity and rank speed without changing the weights."""

import os
import re
from pathlib import Path

import pytest

from tests.support.e2e.jobs import AT_MOST_TWO, ONE, held, lived, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.service_fixture import TINY, Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def get_events(muster: Muster, job: str, kind: str) -> str:
    """Return the messages of a job's events of one kind."""
    return "; ".join(event["text"] for event in muster.client.rows(job, "events") if event["kind"] == kind)


def test_job_grows_shrinks_and_is_suspended_without_changing_its_weights(muster: Muster, tmp_path: Path) -> None:
    """The node has room for three ranks, but with four micro-batches, a third would not shorten the step."""
    ranks = {"initial": 1, "min": 1, "max": 3}
    scaling = {"patience": 2}
    job = muster.submit(params=held(tmp_path), epochs=40, ranks=ranks, resources={"cpu": 2}, scaling=scaling)
    wait_ranks(muster, job, 2)
    assert {rank.nice() for rank in muster.rank_processes(job)} == {os.nice(0)}, "training gives way to nobody"
    assert has_code(get_events(muster, job, "SCALING"), "assigned_more", have=1, ranks="2 ranks")
    other = muster.submit(TINY, ranks=ONE, resources={"cpu": 3}, epochs=1)
    assert muster.client.wait(other, 120)["phase"] == "SUCCEEDED"
    assert has_code(get_events(muster, job, "SCALING"), "asked_back", ranks=r"\d ranks?")
    assert [len(row["hosts"]) for row in lived(muster, job)][:3] == [1, 2, 1]
    urgent = muster.submit(TINY, ranks=ONE, resources={"cpu": 6}, priority="urgent", epochs=1)
    assert muster.client.wait(urgent, 120)["phase"] == "SUCCEEDED"
    assert has_code(get_events(muster, job, "SUSPENDED"), "suspended_for_priority")
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert (ended["steps_redone"], ended["faults"]) == (0, 0)
    assert {row["outcome"] for row in lived(muster, job)} == {"RESCALE", "SUSPENDED", "FINISHED"}
    alone = undisturbed(TINY, epochs=40)
    assert {name: ended["result"][name] for name in alone} == alone


@pytest.mark.endurance
def test_micro_batches_move_from_a_slow_rank_to_a_fast_one(muster: Muster, tmp_path: Path) -> None:
    params = {"fault": "drag", "folder": str(tmp_path)}
    job = muster.submit(
        TINY, ranks=AT_MOST_TWO, shards=8, epochs=200, params=params, balance="measured", scaling={"patience": 2}
    )
    wait_step(muster, job, 10)
    first, slow = muster.client.rows(job, "ranks")
    assert (first["end_shard"], slow["first_shard"]) == (4, 4)
    (tmp_path / str(slow["pid"])).touch()
    dealt = eventually(
        lambda: re.search(pattern("dealt_anew", before="4-4", after=r"([5-7])-\d"), get_events(muster, job, "REGROUP")),
        60,
    )
    assert dealt is not None
    eventually(lambda: muster.client.rows(job, "ranks")[0]["end_shard"] == int(dealt[1]), 30)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    alone = undisturbed(TINY, shards=8, epochs=200)
    assert {name: ended["result"][name] for name in alone} == alone
