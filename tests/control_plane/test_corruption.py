"""The controller's response to failed audits and bad steps, with crashes around its calls."""

import pytest

from service.control.state.observation import Node
from service.store.cordons import CordonStore
from service.store.drills import DrillStore
from service.store.queries import Queries
from service.store.requests import RequestStore
from tests.builders import spec
from tests.control_plane.simulation import databases, run_schedule
from workers.common.messages.reason import Reason
from workers.common.storage.verifying import find
from workers.common.wire.reports import Failure


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "faulty"), [(0, (2,)), (1, (1,)), (2, ())])
def test_the_job_returns_to_a_trusted_checkpoint_without_the_faulty_node(seed, faulty):
    def schedule(run):
        world, saves = run.world, {"every_steps": 2, "keep": 20}
        world.nodes = {name: Node(name, name, {"CPU": 1}) for name in "abc"}
        run.jobs.append("j0")
        RequestStore(run.engine).submit(
            "j0", spec(ranks={"initial": 2}, audit=0.2, steps=12, checkpoint=saves), run.now
        )
        DrillStore(run.engine).begin("j0", [], 1, None, run.now)  # a drill does not excuse the ranks that it spared
        while run.steps.get("j0", 0) < 8:
            run.advance()
        why, old = Reason.of("audit_gradients", step=9), dict(world.hosts)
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


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "action"), [(0, "skip"), (1, "rollback")])
def test_each_bad_step_has_one_event_despite_lost_hosts_and_crashes(seed, action):
    def schedule(run):
        run.jobs.append("j0")
        fields = spec(
            on_anomaly=action, steps=16, checkpoint={"every_steps": 2, "keep": 1}, budgets={"RANK_CRASH": None}
        )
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

    with databases() as folder:
        run_schedule(folder, seed, schedule)
