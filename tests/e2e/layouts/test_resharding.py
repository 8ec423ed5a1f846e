"""Layout changes within the rank processes, with failures at each point of the change."""

import os
import signal

import pytest

from service.settings import ROOT, load_settings
from tests.support.e2e.jobs import closed, lived, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
PROGRAM = ROOT / "tests" / "programs" / "resharded"
FOUR_MICRO_BATCHES = {"shards": 4, "steps": 90}
PARAMS = {"sparse_loss": True}
"""Each layout compiles the loss again, and `ops.cross_entropy` takes a second longer."""


class Job:
    """A job that trains slowly until `finish`."""

    def __init__(self, muster, folder, ranks=2, execution="blocks", hook=False, cpus=1, changes=None, **spec):
        self.muster = muster
        self.client = muster.client
        self.folder = folder
        self.numerics = {"execution": execution} | (changes or {})
        (folder / "slow").touch()
        spec |= {"ranks": {"initial": ranks, "min": 1, "max": ranks}, "checkpoint": {"every_steps": 7}}
        params = PARAMS | {"faults": str(folder), "hook": hook}
        self.id = muster.submit(PROGRAM, params=params, resources={"cpu": cpus}, **self.numerics, **spec)
        wait_step(muster, self.id, 1)
        wait_ranks(muster, self.id, ranks)

    def list_pids(self):
        return [row["pid"] for row in self.client.rows(self.id, "ranks")]

    def change_layout(self, **layout):
        self.client.layout(self.id, **layout)
        self.wait_layout(**layout)

    def wait_layout(self, **layout):
        degrees = {"tensor": 1, "weights": 1, "stages": 1, "optimizer": 1} | layout

        def has_trained():
            step = wait_step(self.muster, self.id, 0)["step"]
            last = lived(self.muster, self.id)[-1]
            return degrees.items() <= last["layout"].items() and step > last["from_step"]

        eventually(has_trained, 120)

    def interrupt_change(self, point, number, **layout):
        """Request a layout, and wait until the last rank has sent itself a signal at `point`. Return its pid."""
        pid = self.list_pids()[-1]
        trigger = self.folder / f"{point}-{pid}"
        trigger.write_text(str(int(number)))
        self.client.layout(self.id, **layout)
        eventually(lambda: not trigger.exists(), 60)
        return pid

    def kill_last_rank(self, **layout):
        """Return the other ranks' pids once the job trains in this layout on all ranks again."""
        *survivors, victim = self.list_pids()
        os.kill(victim, signal.SIGKILL)
        eventually(lambda: victim not in self.list_pids(), 60)
        wait_ranks(self.muster, self.id, len(survivors) + 1)
        self.wait_layout(**layout)
        return set(survivors)

    def has_event(self, code):
        return any(has_code(event["text"], code) for event in self.client.rows(self.id, "events"))

    def finish(self):
        """Check the result against an undisturbed run, and return the number of restarts."""
        assert not list((load_settings(self.muster.home).scratch / self.id).glob("*/standby-*"))
        (self.folder / "slow").unlink()
        ended = self.client.wait(self.id, 300)
        assert ended["phase"] == "SUCCEEDED", ended["reason"]
        expected = undisturbed(PROGRAM, params=PARAMS, **self.numerics)
        assert {name: ended["result"][name] for name in expected} == expected
        return sum(not generation["is_in_place"] for generation in lived(self.muster, self.id)[1:])


@pytest.mark.parametrize("execution", ["blocks", pytest.param("eager", marks=pytest.mark.endurance)])
def test_layouts_change_within_the_same_processes(muster, tmp_path, execution):
    job = Job(muster, tmp_path, execution=execution)
    pids = job.list_pids()
    for layout in ({"stages": 2}, {"tensor": 2}, {"optimizer": 2}, {}):
        job.change_layout(**layout)
        assert {process.pid for process in muster.rank_processes(job.id)} == set(pids)
    job.interrupt_change("rendezvous", signal.SIGKILL, stages=2)  # the survivor returns to its previous partition
    job.wait_layout(stages=2)
    assert pids[0] in job.list_pids()
    assert job.finish() == 0


def test_weight_sharding_is_switched_on_resized_and_switched_off_between_failures(muster, tmp_path):
    job = Job(muster, tmp_path, ranks=4, changes=FOUR_MICRO_BATCHES, cpus=0.5)
    pids = set(job.list_pids())
    job.change_layout(weights=2)
    assert [row["weight_shard"] for row in job.client.rows(job.id, "ranks")] == [0, 1, 0, 1]
    survivors = job.kill_last_rank(weights=2)
    job.change_layout(weights=4)
    assert survivors == pids & set(job.list_pids())
    assert all(generation["is_in_place"] for generation in lived(muster, job.id)[1:]), "a replica has survived"
    job.kill_last_rank(weights=4)
    job.change_layout()
    assert job.finish() == 1


@pytest.mark.endurance
@pytest.mark.parametrize("layout", [{}, {"tensor": 2}], ids=["replicated", "sole holder"])
@pytest.mark.parametrize("point", ["prepare", "transfer", "rendezvous", "entered"])
def test_a_kill_during_the_change_preserves_the_result(muster, tmp_path, point, layout):
    job = Job(muster, tmp_path, layout=layout)
    job.interrupt_change(point, signal.SIGKILL, stages=2)
    eventually(lambda: "RANK_CRASH" in [row["outcome"] for row in muster.client.rows(job.id, "generations")], 20)
    job.wait_layout(stages=2)
    assert job.finish() == (1 if layout or point == "entered" else 0)


@pytest.mark.endurance
def test_cancelled_and_superseded_changes_do_not_stop_training(muster, tmp_path):
    job = Job(muster, tmp_path)
    pids = job.list_pids()
    for layout in ({}, {"tensor": 2}):
        job.interrupt_change("prepare", 0, stages=2)
        job.change_layout(**layout)
        wait_step(muster, job.id, muster.client.job(job.id)["step"] + 6)
    assert job.list_pids() == pids
    assert job.finish() == 0


@pytest.mark.endurance
def test_a_refused_layout_does_not_stop_training(muster, tmp_path):
    job = Job(muster, tmp_path, hook=True)
    pids = job.list_pids()
    muster.client.layout(job.id, stages=2)
    eventually(lambda: job.has_event("layout_refused"), 60)
    assert len(lived(muster, job.id)) == 1
    assert job.list_pids() == pids
    assert job.finish() == 0


@pytest.mark.endurance
@pytest.mark.parametrize("axis", ["stages", "weights"])
def test_a_survivor_becomes_a_degraded_replica_and_returns(muster, tmp_path, axis):
    job = Job(muster, tmp_path, ranks=4, changes=FOUR_MICRO_BATCHES, layout={axis: 2, "min": 1})
    *survivors, victim = job.list_pids()
    with closed(muster):
        os.kill(victim, signal.SIGKILL)
        wait_ranks(muster, job.id, 3)
        job.wait_layout(**{axis: 2})
    wait_ranks(muster, job.id, 4)
    assert set(survivors) < set(job.list_pids())
    assert job.finish() == 0
    assert [len(generation["hosts"]) for generation in lived(muster, job.id)] == [4, 2, 3, 4]
