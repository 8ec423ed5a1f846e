"""The controller's response to failed audits and bad steps, with crashes around its calls."""

import pytest

from service.control.state.observation import Node
from service.store.job_state.drills import DrillStore
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from tests.control_plane.simulation import databases, run_schedule
from tests.support.builders import spec
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.verifying import find
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import Failure, Verdict
from workers.conformance.recordings import (
    RankRecording,
    locate_recording,
    locate_recordings,
    put_rank_recording,
    put_verdict,
    read_verdicts,
)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "faulty"), [(0, (2,)), (1, (1,)), (2, ())])
def test_the_job_returns_to_a_trusted_checkpoint_without_the_faulty_node(seed, faulty):
    def schedule(run):
        world = run.world
        saves = {"every_steps": 2, "keep": 20}
        world.nodes = {name: Node(name, name, {"CPU": 1}) for name in "abc"}
        run.jobs.append("j0")
        RequestStore(run.engine).submit(
            "j0", spec(ranks={"initial": 2}, audit=0.2, steps=12, checkpoint=saves), run.now
        )
        DrillStore(run.engine).begin("j0", [], 1, None, run.now)  # a drill does not excuse the ranks that it spared
        while run.steps.get("j0", 0) < 8:
            run.advance()
        why = Reason.of("audit_gradients", step=9)
        old = dict(world.hosts)
        # The other rank's report may arrive much later, and its state must not be used meanwhile.
        old[min(old)].update_report(state="failed", failure=Failure("corruption", why, "", 5, faulty))
        for _ in range(6):
            run.burn()
            run.advance(2, seconds=0.3)
        run.settle()
        nodes = {host.order.node for name, host in old.items() if name.number in faulty}
        new = [host for name, host in world.hosts.items() if name not in old]
        assert [(host.rank.restored.step, host.order.node in nodes) for host in new] == [(4, False)] * 2
        assert [(each.node, each.by) for each in CordonStore(run.engine).list_active()] == [
            (node, None) for node in nodes
        ]
        assert run.phases["j0"] == "SUCCEEDED"

    with databases() as folder:
        run_schedule(folder, seed, schedule)


def fail_first_audit(run, nodes, least=2):
    """Start a job on two of these nodes, outvote its second rank, and return the hosts that it had."""
    run.world.nodes = {name: Node(name, name, {"CPU": 1}) for name in nodes}
    run.jobs.append("j0")
    RequestStore(run.engine).submit("j0", spec(ranks={"initial": 2, "min": least}, audit=0.2, steps=12), run.now)
    while not run.trains("j0"):
        run.advance()
    what = Reason.of("audit_gradients", step=1)
    why = Reason.of("corruption_suspected", what=what, ranks="1", hosts="2", trusted=0)
    old = dict(run.world.hosts)
    for host in old.values():
        host.update_report(state="failed", failure=Failure("corruption", why, "", 0))
    return old


def list_quarantined(run):
    return [(each.node, each.by) for each in CordonStore(run.engine).list_active()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "least", "is_used", "is_quarantined"),
    [("abc", 2, False, True), ("ab", 2, True, False), ("ab", 1, False, False)],
    ids=["spare node", "no other node", "one replica audits itself"],
)
def test_a_node_that_fails_a_first_audit_is_avoided_and_then_quarantined(nodes, least, is_used, is_quarantined):
    def schedule(run):
        old = fail_first_audit(run, nodes, least)
        [suspect] = [host.order.node for name, host in old.items() if name.number == 2]
        while run.world.hosts.keys() == old.keys():
            run.advance()
        assert list_quarantined(run) == []
        run.settle()
        used = {host.order.node for name, host in run.world.hosts.items() if name not in old}
        assert run.phases["j0"] == "SUCCEEDED"
        assert (suspect in used, list_quarantined(run)) == (is_used, [(suspect, None)] * is_quarantined)

    with databases() as folder:
        run_schedule(folder, 0, schedule)


@pytest.mark.slow
def test_a_failed_audit_discards_the_conformance_recordings_and_verdicts():
    def schedule(run):
        storage = run.world.storage
        fail_first_audit(run, "abc")
        put_verdict(storage, "j0", Verdict("tensor=1,stages=1", "failed", "a faulty device's gradients"))
        put_rank_recording(storage, locate_recording("j0", Layout(stages=2), 1), 0, RankRecording([], []), [b""])
        run.settle()
        assert (read_verdicts(storage, "j0"), storage.list(locate_recordings("j0"))) == ({}, [])

    with databases() as folder:
        run_schedule(folder, 0, schedule)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "action"), [(0, "skip"), (1, "rollback")])
def test_each_bad_step_has_one_event_despite_lost_hosts_and_crashes(seed, action):
    def schedule(run):
        run.jobs.append("j0")
        saves = {"every_steps": 2, "keep": 1, "keep_at": [8]}
        fields = spec(on_anomaly=action, steps=16, checkpoint=saves, budgets={"RANK_CRASH": None})
        RequestStore(run.engine).submit("j0", fields, run.now)
        for _ in range(12):
            run.burn()
            run.advance(3)
            if run.trains("j0") and run.random.random() < 0.5:
                run.world.kill_host(min(name for name, host in run.world.hosts.items() if host.is_well))
        run.settle()
        events = Queries(run.engine, run.engine).events("j0", 0, 10_000)
        steps = sorted(each["text_parts"]["values"]["step"] for each in events if each["kind"] == "ANOMALY")
        assert steps == [5, 10, 15]
        assert (find(run.world.storage, "j0", 2) is not None) == (action == "rollback")
        assert find(run.world.storage, "j0", 8) is not None

    with databases() as folder:
        run_schedule(folder, seed, schedule)
