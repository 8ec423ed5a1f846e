"""Formation of a degraded replica when a lost rank cannot be replaced."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec

from service.control.decide import decide
from service.control.effects import plan_of
from service.control.lifecycle.draft import Decision
from service.control.policies.balance import assign_micro_batches
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, Host, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Reporting, Seen
from service.control.state.replicas import locate_partition
from tests.support.builders import at, job, killed, live, report, spec
from tests.support.messages import has_code
from tests.unit.service.control.test_layout_change import of_new
from workers.common.spec.model import Layout, Resources
from workers.common.wire import protocol
from workers.common.wire.reports import Failure, RankReport, Standby

PAIR = Layout(tensor=2, min=1)
ALONE = Layout(min=1)


def running(**changes: Any) -> Job:
    wanted = spec(layout=PAIR, ranks={"initial": 4, "min": 1, "max": 4})
    return job(
        Phase.RUNNING, generation=1, next_host=5, step=7, spec=wanted, numeric_class={"device": "CPU"}, **changes
    )


def hosts(*mesh_positions: int) -> tuple[Host, ...]:
    """Build hosts 1, 2, ..., with the given mesh positions."""
    return tuple(
        Host(number, 1, "a", mesh_position=mesh_position) for number, mesh_position in enumerate(mesh_positions, 1)
    )


def trains(*numbers: int, **changes: Any) -> dict[int, HostSeen]:
    return {number: of_new(report(number, probe={}, **changes)) for number in numbers}


def beside(number: int, layout: protocol.Layout, mesh_position: int = 0, **changes: Any) -> dict[int, HostSeen]:
    """Build the report of a host with a ready standby rank."""
    observed = of_new(report(number, "parked", probe={}, lived=1))
    assert isinstance(observed, Reporting)
    rank = RankReport(**{"state": "ready", "address": f"x:{number}", "numeric_class": {"device": "CPU"}} | changes)
    return {number: Reporting(msgspec.structs.replace(observed.report, standby=Standby(layout, mesh_position, rank)))}


def turn(
    current: Generation,
    there: tuple[Host, ...],
    seen: Mapping[int, HostSeen],
    *,
    room: int = 0,
    state: Job | None = None,
) -> Decision:
    snapshot = Snapshot(state or running(), current, there, last=current.number)
    return decide(snapshot, Offer(("a",) * room, ""), Seen(seen), at(5), lambda: "ab" * 32)


def three_left() -> tuple[Generation, tuple[Host, ...]]:
    """Ranks 1 and 2 are training, and rank 3 is the survivor of an incomplete replica."""
    return live(hosts=(1, 2)), hosts(0, 1, 0)


def mixed() -> tuple[Generation, tuple[Host, ...]]:
    """The same job after rank 3 has become a degraded replica."""
    return live(hosts=(1, 2, 3), smaller=ALONE, layout=PAIR), hosts(0, 1, 2)


def test_survivor_prepares_a_degraded_replica() -> None:
    decision = turn(*three_left(), trains(1, 2) | trains(3, state="parked", lived=1))
    assert [host.next_layout for host in decision.hosts] == [None, None, ALONE]
    ready = turn(live(hosts=(1, 2)), decision.hosts, trains(1, 2) | beside(3, protocol.Layout()))
    after = ready.next
    assert after is not None
    assert (after.hosts, after.smaller, after.full_replica_hosts, after.degraded_replica_hosts, after.addresses[2]) == (
        (1, 2, 3),
        ALONE,
        (1, 2),
        (3,),
        "x:3",
    )
    assert after.shares == (3, 1), "a replica with half the ranks computes fewer micro-batches"
    plan = plan_of(Snapshot(ready.job, ready.generation, ready.hosts, next=after), after, 1)
    assert (plan.smaller, [giver.host for giver in plan.givers]) == (protocol.Layout(), [1, 2])


def test_npu_survivor_waits_for_a_replacement() -> None:
    """A second rank would need the memory of the first one's NPU."""
    state = running()
    state = replace(state, spec=state.spec.model_copy(update={"resources": Resources(npu=1)}))
    decision = turn(*three_left(), trains(1, 2) | trains(3, state="parked", lived=1), state=state)
    assert [host.next_layout for host in decision.hosts] == [None, None, None]


def test_survivor_takes_part_in_a_layout_change() -> None:
    wish = Layout()
    seen = trains(1, 2) | trains(3, state="parked", lived=1)
    decision = turn(*three_left(), seen, state=running(desired_layout=wish))
    assert [host.next_layout for host in decision.hosts] == [wish] * 3


def test_survivor_waits_for_a_replacement_if_capacity_is_free() -> None:
    decision = turn(*three_left(), trains(1, 2) | trains(3, state="parked", lived=1), room=1)
    assert [host.next_layout for host in decision.hosts[:3]] == [None] * 3
    assert (decision.hosts[-1].number, decision.hosts[-1].mesh_position) == (5, 1)


def test_degraded_replica_returns_to_full_when_capacity_is_free() -> None:
    current, there = mixed()
    decision = turn(current, there, trains(1, 2, 3), room=1)
    alone, new = decision.hosts[2:]
    assert (alone.next_layout, {alone.next_mesh_position, new.mesh_position}) == (PAIR, {0, 1})


def test_survivors_with_the_same_partition_form_one_replica() -> None:
    decision = turn(live(hosts=(1, 2)), hosts(0, 1, 0, 0), trains(1, 2) | trains(3, 4, state="parked", lived=1))
    assert [(host.next_layout, host.next_mesh_position) for host in decision.hosts[2:]] == [(None, None), (PAIR, 1)]


def test_degraded_replica_checkpoints_if_it_is_the_sole_holder() -> None:
    current, there = mixed()
    decision = turn(current, there, trains(1, 3) | {2: killed(2)})
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.is_closing) == ((3,), True)
    assert (decision.job.spec.layout, decision.job.in_full_layout().spec.layout) == (Layout(min=1), PAIR)


def test_rejected_degraded_layout_is_not_retried() -> None:
    current, there = three_left()
    there = (*there[:2], replace(there[2], next_layout=ALONE, next_mesh_position=0))
    failure = Failure("user", "it needs two ranks", "", 0)
    refused = beside(3, protocol.Layout(), state="failed", failure=failure)
    decision = turn(current, there, trains(1, 2) | refused)
    assert decision.hosts[2].next_layout is None
    assert has_code(decision.events[-1].text, "rest_refused", ranks="1 rank", why="it needs two ranks")
    assert turn(current, decision.hosts, trains(1, 2) | refused, state=decision.job).events == ()


def test_micro_batches_follow_replica_speed() -> None:
    measured = spec(layout=PAIR, ranks={"initial": 4, "max": 8}, balance="measured", shards=12)
    assert assign_micro_batches(measured, [2, 2, 1], [0.0] * 3) == (5, 5, 2)
    assert assign_micro_batches(measured, [2, 2, 1], [0.1, 0.2, 0.0]) == (7, 3, 2), (
        "the last one counts as usual, for one rank"
    )


def test_rank_status_shows_each_partition() -> None:
    both = Layout(tensor=2, stages=2)
    meshes = [locate_partition(rank, 7, both, Layout(stages=3)) for rank in range(7)]
    shown = [(mesh.stage, mesh.tensor_rank) for mesh in meshes]
    assert shown == [(0, 0), (0, 1), (1, 0), (1, 1), (0, 0), (1, 0), (2, 0)]
