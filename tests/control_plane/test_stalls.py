"""Stalls, deadlocks and shutdowns of the service, as the API reports them. The hosts' evidence is given."""

from dataclasses import replace
from datetime import timedelta
from random import Random

import pytest

from service.control.state.observation import Starting
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.control_plane.test_restored_jobs import advance_until, stop
from tests.support.builders import spec
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.reports import Stuck

pytestmark = [pytest.mark.slow]
OUTAGE = Reason.of("checkpoints_delayed", why=Reason.of("storage_slow"))


class Job:
    """A job on the fake cluster that has trained for 100 s."""

    def __init__(self, run, ranks, min_ranks=1, **fields):
        self.run = run
        self.queries = Queries(run.engine, run.engine)
        wanted = spec(ranks={"initial": ranks, "min": min_ranks, "max": ranks}, steps=1_000_000, **fields)
        RequestStore(run.engine).submit("mine", wanted, run.now)
        advance_until(run, "RUNNING")
        run.advance(10, seconds=10)
        self.hosts = [*run.world.hosts.values()]

    def read(self):
        return self.queries.job("mine")

    def list_events(self, kind):
        return [row["text"] for row in self.queries.events("mine", 0, 1000) if row["kind"] == kind]

    def report(self, *states, **flags):
        """Have the hosts report 30 s in these states, or progress without any."""
        for index, host in enumerate(self.hosts):
            stack = f"Process {index}\n    load (program.py:{7 + index // 2})"
            host.stuck = Stuck(states[index], "fetch", host.rank.step, 30.0, stack=stack, **flags) if states else None
            host.is_blocked = bool(states)
            host.seq += 1
        self.run.advance()

    def block(self, *states):
        for host in self.hosts:
            host.is_blocked = True
        self.run.advance(seconds=30)
        self.report(*states)


@pytest.fixture
def run():
    with databases() as home:
        run = Run(home, Random(1), jobs=["mine"])
        yield run
        stop(run)


def test_each_stall_is_shown_with_its_stacks_and_stays_in_the_goodput(run):
    job = Job(run, 3)
    for count in (1, 2):
        job.block("idle", "idle", "idle")
        run.advance(7, seconds=10)
        status = job.read()
        assert (status["phase"], status["is_stalled"]) == ("RUNNING", True)
        assert status["goodput"] == pytest.approx(0.5, abs=0.03)
        assert [text[-2] for text in job.list_events("EVIDENCE")] == ["7", "8"] * count, "each different stack once"
        job.report()
        run.advance(10, seconds=10)
        status = job.read()
        assert not status["is_stalled"]
        assert status["stalled_seconds"] == pytest.approx(101 * count, abs=2)
    assert (status["generation"], status["faults"]) == (1, 0)


@pytest.mark.parametrize("states", [["idle"], ["idle", "idle"], ["waiting", "waiting"]], ids="-".join)
def test_a_deadlock_restarts_the_job(run, states):
    job = Job(run, len(states))
    job.block(*states)
    run.advance(seconds=570)
    assert job.read()["is_stalled"], "a host of release 0.6.0 never reports more"
    job.report(*states, is_deadlocked=True)
    assert job.read()["phase"] == "DRAINING"
    advance_until(run, "RUNNING")
    status = job.read()
    assert (status["generation"], status["faults"], status["is_stalled"]) == (2, 1, False)
    assert 600 < status["stalled_seconds"] < 630
    assert job.queries.generations("mine")[0]["outcome"] == "HANG"


def test_a_waiting_rank_keeps_the_state_when_most_ranks_deadlock(run):
    job = Job(run, 3)
    job.block("idle", "idle", "waiting")
    assert job.read()["phase"] == "RUNNING"
    job.report("idle", "idle", "waiting", is_deadlocked=True)
    events = job.list_events("TROUBLE")
    advance_until(run, "RUNNING")
    status = job.read()  # the survivor's host has not withdrawn its evidence yet
    assert (status["faults"], status["is_stalled"], job.list_events("DRAINING")) == (1, False, [])
    assert job.list_events("TROUBLE") == events
    first, second = job.queries.generations("mine")[:2]
    assert (first["outcome"], second["hosts"], second["is_in_place"]) == ("HANG", [3], True)


@pytest.mark.parametrize("obstacle", ["storage", "device", "timeout"])
def test_a_job_keeps_waiting_for_its_storage_its_device_or_its_own_timeout(run, obstacle):
    job = Job(run, 1, limits={"step": 120} if obstacle == "timeout" else {})
    [host] = job.hosts
    node = run.world.nodes[host.order.node]
    if obstacle == "storage":
        host.update_report(trouble=OUTAGE)
    elif obstacle == "device":
        host.devices = (1,)
        run.world.nodes[node.id] = replace(node, devices=(DeviceStatus("npu", 1, utilization=0.9),))
    job.report("idle", is_deadlocked=True)
    run.advance(3, seconds=100)
    assert (job.read()["generation"], job.read()["is_stalled"]) == (1, True)
    host.update_report(trouble="")
    run.world.nodes[node.id] = replace(node, devices=(DeviceStatus("npu", 0, utilization=0.9),))
    job.report("idle", is_deadlocked=True, is_certain=obstacle == "timeout")
    assert job.read()["phase"] == "DRAINING"


def test_a_storage_outage_is_a_stall_only_while_it_blocks_the_steps(run):
    job = Job(run, 2)
    job.hosts[0].update_report(trouble=OUTAGE)
    run.advance(30, seconds=5)
    assert job.read()["goodput"] == 1
    job.hosts[0].is_blocked = True
    run.advance(40, seconds=5)  # the fake ranks report steps of 8 s
    assert job.read()["is_stalled"]
    job.report()
    run.advance(10)
    status = job.read()
    assert not status["is_stalled"]
    assert status["stalled_seconds"] == pytest.approx(200, abs=20)


@pytest.mark.parametrize("states", [["idle"], ["idle", "idle"], ["busy"]], ids="-".join)
def test_idle_ranks_delay_a_shutdown_only_for_the_stop_timeout(run, states, monkeypatch):
    job = Job(run, len(states))
    job.block(*states)
    monkeypatch.setattr(run.world, "_agree", lambda plan, group: None)  # blocked ranks never switch to a new plan
    run.controller.reconciler.drain_all_nodes()
    run.advance(11, seconds=10)
    assert run.controller.reconciler.has_ranks
    run.advance(10, seconds=5)
    assert run.controller.reconciler.has_ranks == (states == ["busy"])
    assert job.queries.generations("mine")[0]["outcome"] != "HANG"


def test_a_stall_keeps_counting_after_a_backward_clock_jump(run):
    job = Job(run, 2)
    run.advance(seconds=86400)
    job.block("idle", "idle")
    run.now -= timedelta(hours=1)
    run.advance(11, seconds=10)
    job.report()
    assert job.read()["stalled_seconds"] == pytest.approx(101, abs=2)


@pytest.mark.parametrize("ending", ["capacity returns", "survivor dies"])
def test_the_time_for_which_a_job_was_parked_stays_in_the_goodput(run, ending):
    job = Job(run, 4, min_ranks=4, checkpoint={"every_steps": 1})
    run.world.lose_node("a")
    run.advance(3)
    run.advance(10, seconds=10)
    assert job.read()["phase"] == "REGROUPING"
    parked_seconds = job.read()["stalled_seconds"]
    assert parked_seconds == pytest.approx(100, abs=5)
    if ending == "survivor dies":
        run.world.lose_node("b")
        run.advance(10)
        assert job.read()["phase"] in ("DRAINING", "WAITING")
        assert job.read()["stalled_seconds"] > parked_seconds
    run.world.return_nodes()
    advance_until(run, "RUNNING")
    assert job.read()["stalled_seconds"] > parked_seconds


def restart_controller(run):
    run.controller.close()
    run.controller = run.begin()
    run.controller.reconciler.restart_timeouts()


def test_a_stall_that_ends_during_a_controller_outage_counts_until_the_steps_resume(run):
    job = Job(run, 2)
    job.block("idle", "idle")
    run.now += timedelta(seconds=1000)
    for host in job.hosts:
        host.stuck = None
        host.update_report(step=host.rank.step + 100, applied=host.rank.applied + 100, step_seconds=8.0)
    restart_controller(run)
    run.advance(3)
    status = job.read()
    assert not status["is_stalled"]
    assert status["stalled_seconds"] == pytest.approx(230, abs=5)


@pytest.mark.parametrize("cause", ["ranks", "storage"])
def test_a_stall_outlasts_a_controller_restart(run, cause, monkeypatch):
    job = Job(run, 2)
    if cause == "ranks":
        job.block("idle", "idle")
    else:
        job.hosts[0].update_report(trouble=OUTAGE)
        job.hosts[0].is_blocked = True
        run.advance(20, seconds=10)
    events = job.queries.events("mine", 0, 1000)
    restart_controller(run)
    with monkeypatch.context() as patch:
        patch.setattr(run.controller.cluster, "observe", lambda job: {1: Starting(), 2: Starting()})
        run.advance()
        assert job.read()["is_stalled"]
    run.advance(3)
    assert job.read()["is_stalled"]
    assert job.queries.events("mine", 0, 1000) == events


def start_next_allocation(run):
    """Start another controller on other nodes, after a day in the batch queue."""
    run.controller.close()
    run.controller = None
    run.world.hosts.clear()
    run.world.nodes = {f"{name}+": replace(node, id=f"{name}+") for name, node in run.world.nodes.items()}
    run.now += timedelta(days=1)
    advance_until(run, "LAUNCHING")
    advance_until(run, "RUNNING")
    run.advance(10, seconds=10)


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("is_orderly", [True, False])
def test_the_batch_queue_is_no_lost_time(run, ranks, is_orderly):
    job = Job(run, ranks, checkpoint={"every_steps": 1})
    for _ in range(2):
        if is_orderly:
            run.controller.reconciler.drain_all_nodes()
            advance_until(run, "WAITING")
        start_next_allocation(run)
    status = job.read()
    assert status["goodput"] > 0.95
    assert status["training_seconds"] == pytest.approx(300, abs=50)
    assert (status["faults"], status["rescales"]) == (0 if is_orderly else 2, 0)
