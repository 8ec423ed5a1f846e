"""The controller's response to a failed audit, with crashes around its calls."""

import pytest

from service.control.state.observation import Node
from service.store.cordons import CordonStore
from service.store.requests import RequestStore
from tests.builders import spec
from tests.control_plane.simulation import databases, run_schedule
from workers.common.messages.reason import Reason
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
