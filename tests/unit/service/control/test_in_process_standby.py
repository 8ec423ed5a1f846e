"""Controller decisions for standbys that share the process and the address of their rank."""

from dataclasses import replace

import pytest

from service.control.effects import plan_of, required_effects
from service.control.state.job import Snapshot
from service.control.state.observation import Seen
from tests.support.builders import live
from tests.unit.service.control.test_degraded_replica import PAIR, beside, hosts, mixed, running, trains
from workers.common.wire.protocol import Prepare


def test_the_standby_of_a_member_can_be_cancelled():
    addresses = tuple(observed.report.rank.address for observed in trains(1, 2).values())
    seen = Seen(trains(1) | beside(2, PAIR.wire, address=addresses[1]))
    snapshot = Snapshot(running(), replace(live(), addresses=addresses), hosts(0, 1), last=1)
    [effect] = required_effects(snapshot, seen, 1)
    assert (effect.number, effect.command) == (2, Prepare(1, 1, None))


@pytest.mark.parametrize(("execution", "senders"), [("graph", []), ("blocks", [1, 2])])
def test_a_degraded_replica_returns_to_a_full_one_by_a_handover(execution, senders):
    job = running()
    job = replace(job, spec=job.spec.model_copy(update={"execution": execution}))
    first, second, degraded, joining = hosts(0, 1, 2, 1)
    rows = (first, second, replace(degraded, next_layout=PAIR, next_mesh_position=0), joining)
    after = live(2, (1, 2, 3, 4), layout=PAIR, is_in_place=True)
    plan = plan_of(Snapshot(job, replace(mixed()[0], shares=(3, 1)), rows, next=after), after, 1)
    assert [sender.host for sender in plan.givers] == senders
