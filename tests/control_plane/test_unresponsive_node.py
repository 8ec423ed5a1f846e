"""Recovery of a job from a node that is alive in Ray but unresponsive."""

from datetime import timedelta
from random import Random

import pytest
import sqlalchemy as sa

from service.cluster.names import HostName
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.requests import RequestStore
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.support.builders import spec
from workers.common.messages.reason import Reason

SLOW = {"ranks": {"initial": 1, "max": 1}, "steps": 1_000_000, "limits": {"lost_node": 30}}


def go_on(run: Run, seconds: float) -> None:
    for _ in range(round(2 * seconds)):
        run.world.advance()
        run.now += timedelta(seconds=0.5)
        run.turn()


@pytest.mark.slow
def test_job_restarts_elsewhere_after_the_lost_node_timeout() -> None:
    with databases() as folder:
        run = Run(folder, Random(1))
        RequestStore(run.engine).submit("mine", spec(**SLOW), run.now)
        go_on(run, 10)
        first = HostName("mine", 1)
        assert run.world.hosts[first].rank.state == "training"
        run.world.mute = {run.world.hosts[first].order.node}
        run.world.kill_rank(first)
        go_on(run, 25)
        assert run.phases["mine"] == "DRAINING"
        go_on(run, 15)
        assert run.phases["mine"] == "RUNNING"
        assert run.world.hosts[HostName("mine", 2)].order.node not in run.world.mute
        with reading(run.engine) as connection:
            closed = connection.execute(sa.select(t.cordons.c.node, t.cordons.c.kind, t.cordons.c.why)).all()
        why = Reason.of("unreachable_node")
        assert [tuple(row) for row in closed] == [(*run.world.mute, "quarantine", why)]
        run.engine.dispose()
        assert run.controller is not None
        run.controller.close()
