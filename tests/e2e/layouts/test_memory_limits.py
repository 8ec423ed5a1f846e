"""Memory plans, admission and startup progress on a real service."""

from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.e2e.jobs import ONE, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from workers.memory.system import read_counters

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
DENSE = ROOT / "tests" / "programs" / "dense"
TWO = {"initial": 2, "min": 2, "max": 2}
RUNNING = {"layout": {"stages": 2}, "ranks": TWO, "steps": 10_000, "pace_ms": 500}


def has_event(muster, job, code):
    return any(has_code(event["text"], code) for event in muster.client.rows(job, "events"))


def test_a_model_larger_than_the_machine_is_refused_with_a_layout(muster):
    """Training it would take 54 GB."""
    job = muster.submit(DENSE, params={"layers": 200, "width": 4096}, resources={"memory": "3GB"}, ranks=ONE)
    ended = muster.client.wait(job, 120)
    assert ended["phase"] == "FAILED"
    assert has_code(ended["reason"], "memory_rank", needs=r"54,\d+ MB", limit="3,000 MB")
    assert has_code(ended["reason"], "memory_use_layout", layout="stages=24")


def test_ranks_use_the_planned_memory_and_refuse_a_layout_that_needs_more(muster):
    """Two layers have one stage boundary. With more, the timings of the plan and the job may select different ones."""
    client = muster.client
    params = {"layers": 2, "width": 3584, "fanout": 1024}
    plan = muster.submit(DENSE, params=params, goal="plan", ranks=ONE)
    assert client.wait(plan, 120)["phase"] == "SUCCEEDED"
    unsharded = [row for row in client.rows(plan, "layouts", ranks=2) if row["weights"] == 1]
    found = {(row["stages"], row["schedule"], row["optimizer"]): row for row in unsharded}
    pipelined = found[2, "1f1b", 1]
    replicated = found[1, "1f1b", 1]
    limit = (pipelined["memory"] + replicated["memory"]) // 2
    job = muster.submit(DENSE, params=params, resources={"memory": limit}, checkpoint={"every_steps": 2}, **RUNNING)
    try:
        wait_step(muster, job, 3)
        ranks = client.rows(job, "ranks")
        peaks = [read_counters(Path(f"/proc/{rank['pid']}/status"))["VmHWM"] for rank in ranks]
        assert pipelined["rank_memory"] == pytest.approx(peaks, rel=0.1)
        client.layout(job, stages=1)
        eventually(lambda: has_event(muster, job, "memory_rank"), 60)
        wait_step(muster, job, client.job(job)["step"] + 2)
        assert [rank["pid"] for rank in client.rows(job, "ranks")] == [rank["pid"] for rank in ranks]
    finally:
        client.cancel(job)
        client.wait(job, 60)


@pytest.mark.endurance
def test_a_layout_that_fits_only_without_the_old_one_is_reached_by_a_restart(muster):
    """Each layout needs 1,002 MB, and both 1,065 MB. Under so tight a limit, stage boundaries ignore timings."""
    client = muster.client
    params = {"layers": 16, "width": 4096, "frozen": 15}
    job = muster.submit(DENSE, params=params, resources={"memory": "1035MB"}, **RUNNING)
    try:
        wait_step(muster, job, 1)
        client.layout(job, stages=2, schedule="interleaved")
        eventually(lambda: len(client.rows(job, "generations")) > 1 and has_event(muster, job, "from_checkpoint"), 150)
        assert has_event(muster, job, "memory_resharding")
        assert client.job(job)["spec"]["layout"]["schedule"] == "interleaved"
    finally:
        client.cancel(job)
        client.wait(job, 60)


@pytest.mark.endurance
def test_a_startup_times_out_only_after_its_progress_stops(muster):
    """Only the timeout event quotes the progress. On a busy machine, an earlier attempt may time out in its imports."""
    job = muster.submit(DENSE, params={"hang_after": 25}, limits={"start": 15}, ranks=ONE)
    try:
        eventually(lambda: has_code(muster.client.job(job)["reason"], "progress_loading", done=25, total=25), 60)
        assert not has_event(muster, job, "progress_loading")
        eventually(lambda: has_event(muster, job, "progress_loading"), 30)
    finally:
        muster.client.cancel(job)
        muster.client.wait(job, 60)
