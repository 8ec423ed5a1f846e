"""Scheduling and recovery of replicas that span several ranks."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
from pydantic import ValidationError

from service.admission.sizing import check_scale_request
from service.control.decide import decide
from service.control.effects import plan_of
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, GenerationState, Host, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Seen
from service.control.state.replicas import Place, assign_mesh_positions, group_replicas
from tests.support.builders import at, job, killed, live, report, spec
from tests.support.messages import has_code
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec
from workers.common.wire.reports import Lost

PAIRS = {"layout": {"tensor": 2}, "ranks": {"initial": 4, "min": 2, "max": 4}}
FOUR = tuple(Host(number, 1, "a", mesh_position=(number - 1) % 2) for number in (1, 2, 3, 4))


def running() -> Job:
    return job(
        Phase.RUNNING,
        generation=1,
        next_host=5,
        step=7,
        spec=spec(**PAIRS),
        probe={"result of seat 0": "p"},
        numeric_class={"device": "CPU"},
    )


def turn(
    state: Job,
    current: Generation,
    hosts: tuple[Host, ...],
    seen: Mapping[int, HostSeen],
    *,
    room: int = 0,
    after: Generation | None = None,
    seconds: float = 1,
) -> Decision:
    last = after.number if after is not None else current.number
    offer = Offer(("a",) * room, "")
    snapshot = Snapshot(state, current, hosts, (), after, last)
    return decide(snapshot, offer, Seen(seen), at(seconds), lambda: "ab" * 32)


def lost_the_second() -> Decision:
    seen: dict[int, HostSeen] = {number: report(number) for number in (1, 3, 4)}
    return turn(running(), live(hosts=(1, 2, 3, 4)), FOUR, seen | {2: killed(2, applied=7)})


def test_hosts_form_a_replica_regardless_of_their_previous_ones() -> None:
    mesh_positions = {1: 0, 2: 1, 3: 0, 4: 1}
    assert group_replicas((1, 4), mesh_positions, 2) == (1, 4)
    assert group_replicas((1, 3, 4), mesh_positions, 2) == (1, 4)
    assert group_replicas((1, 3), mesh_positions, 2) == ()


def test_least_occupied_mesh_positions_are_filled_first() -> None:
    def mesh_positions(taken: str, count: int) -> list[int]:
        there = [("a", int(mesh_position)) for mesh_position in taken]
        return [mesh_position for _, mesh_position in assign_mesh_positions(("a",) * count, there, 2)]

    assert mesh_positions("010", 1) == [1]
    assert mesh_positions("00", 3) == [1, 1, 0]


@pytest.mark.parametrize(
    ("nodes", "there", "placed"),
    [
        ("abab", (), "a0 a1 b0 b1"),  # each replica on a node of its own
        ("ab", ("a0", "b1"), "a1 b0"),  # crosswise: either node could be lost
        ("ab", ("b1", "c0"), "b0 a1"),  # the node with fewer options is assigned first
        ("b", ("a0", "a1", "b1"), "b0"),
        (
            "a",
            ("a0", "a1", "b1"),
            "a0",
        ),  # only full replicas train, so the missing partition takes precedence over the better node
    ],
)
def test_new_host_gets_a_partition_that_its_node_lacks(nodes: str, there: Sequence[str], placed: str) -> None:
    def place(text: str) -> Place:
        return text[0], int(text[1])

    assert assign_mesh_positions(nodes, [place(text) for text in there], 2) == tuple(map(place, placed.split()))


def test_full_replicas_continue_after_a_rank_is_lost() -> None:
    decision = lost_the_second()
    assert decision.next is not None
    assert decision.next.hosts == (1, 4)
    # The third rank's replica is incomplete, so it stays and waits for a replacement.
    assert decision.next.leaving == ()
    assert {item.number: item.state.value for item in decision.hosts} == {
        1: "WANTED",
        2: "DOOMED",
        3: "WANTED",
        4: "WANTED",
    }


def test_only_the_lost_rank_is_replaced_and_then_all_train_again() -> None:
    first = lost_the_second()
    assert first.next is not None
    seen: dict[int, HostSeen] = {
        number: report(number, generation=2, received=2, lived=2, entered=7) for number in (1, 4)
    }
    of_its_position = {"result of seat 0": "p"}
    seen[3] = report(3, "parked", lived=1, probe=of_its_position, lost=Lost((1,), "closed its connection"))
    second = turn(first.job, live(hosts=(1, 2, 3, 4)), first.hosts, seen, after=first.next, seconds=2)
    assert second.generation is not None
    assert second.generation.hosts == (1, 4)
    third = turn(second.job, second.generation, second.hosts, seen, room=4, seconds=5)
    fresh = [item for item in third.hosts if item.number > 4]
    assert [(item.number, item.mesh_position) for item in fresh] == [(5, 1)]
    seen[5] = report(5, "ready", generation=0, received=0, probe={"result of seat 1": "q"})
    assert third.generation is not None
    fourth = turn(third.job, third.generation, third.hosts, seen, seconds=9)
    assert fourth.next is not None
    assert fourth.next.hosts == (1, 4, 3, 5)


def test_waiting_survivor_replaces_a_lost_rank_first() -> None:
    first = lost_the_second()
    message = Lost((1,), "closed its connection")
    seen: dict[int, HostSeen] = {number: report(number, "parked", lost=message) for number in (3, 4)}
    both = {"result of seat 0": "p"}
    seen[3] = report(3, "parked", lost=message, probe=both)
    second = turn(first.job, live(hosts=(1, 2, 3, 4)), first.hosts, seen | {1: killed(1, applied=7)}, after=first.next)
    assert second.job.phase is Phase.REGROUPING, "the third and the fourth hold all of the state"
    assert second.next is not None
    assert set(second.next.hosts) == {3, 4}


def test_ranks_on_the_node_of_an_unreachable_rank_are_lost_too() -> None:
    """Otherwise the next generation would include it, and lose any state that only it held."""
    hosts = tuple(replace(host, node="b" if host.number in (1, 2) else "a") for host in FOUR)
    message = Lost((1,), "its machine has not answered for 5 s", is_cut=True)
    seen: dict[int, HostSeen] = {number: report(number, "parked", lost=message) for number in (3, 4)}
    seen |= {number: replace(report(number), is_reachable=False, is_silent=True) for number in (1, 2)}
    first = turn(running(), live(hosts=(1, 2, 3, 4)), hosts, seen)
    assert first.generation is not None
    decision = turn(first.job, first.generation, first.hosts, seen, seconds=2)
    assert decision.next is not None
    assert decision.next.hosts == (3, 4)


def test_lost_partition_is_restored_from_the_checkpoint() -> None:
    seen: dict[int, HostSeen] = {1: report(1), 3: report(3), 2: killed(2), 4: killed(4)}
    decision = turn(running(), live(hosts=(1, 2, 3, 4)), FOUR, seen)
    assert decision.job.phase is Phase.DRAINING
    assert decision.next is None


def only_replica() -> tuple[Job, Generation, tuple[Host, ...]]:
    state = job(
        Phase.RUNNING,
        generation=1,
        next_host=3,
        step=7,
        spec=spec(layout={"tensor": 2}, ranks={}),
        probe={"result of seat 0": "p"},
        numeric_class={"device": "CPU"},
    )
    return state, live(hosts=(1, 2)), FOUR[:2]


def test_sole_holder_checkpoints_before_it_leaves() -> None:
    state, current, hosts = only_replica()
    leaving = replace(state, desired_leaving=(2,))
    first = turn(leaving, current, hosts, {1: report(1), 2: report(2)})
    assert first.generation is not None
    second = turn(first.job, first.generation, first.hosts, {1: report(1), 2: report(2)})
    assert second.next is not None
    assert second.next.is_closing
    assert has_code(str(second.next.why), "only_holders")


def test_only_full_replicas_save_on_pause_during_a_failure() -> None:
    """Otherwise the third rank would replace the lost second, and its checkpoint shard would count as the second's."""
    seen: dict[int, HostSeen] = {number: report(number) for number in (1, 3, 4)} | {2: killed(2, applied=7)}
    decision = turn(replace(running(), desired_paused=True), live(hosts=(1, 2, 3, 4)), FOUR, seen)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.is_closing) == ((1, 4), True)


def test_sole_holder_hands_over_its_partition_if_capacity_allows() -> None:
    state, current, hosts = only_replica()
    seen: dict[int, HostSeen] = {1: report(1), 2: report(2)}
    marked = turn(replace(state, desired_leaving=(2,)), current, hosts, seen, room=1)
    joining = turn(marked.job, current, marked.hosts, seen, room=1)
    assert [(item.number, item.mesh_position) for item in joining.hosts] == [(1, 0), (2, 1), (3, 1)]
    seen[3] = report(3, "ready", generation=0, received=0, probe={"result of seat 1": "q"})
    decision = turn(joining.job, current, joining.hosts, seen, seconds=9)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.leaving, decision.next.is_closing) == ((1, 3), (2,), False)
    snapshot = Snapshot(decision.job, current, decision.hosts, next=decision.next)
    assert [giver.host for giver in plan_of(snapshot, decision.next, 1).givers] == [1, 2]


@pytest.mark.parametrize("has_layout", [True, False], ids=["of this release", "of one that stored no layout with it"])
def test_failed_handover_falls_back_to_a_checkpoint(has_layout: bool) -> None:
    state, current, hosts = only_replica()
    layout = state.spec.layout
    current = replace(current, layout=layout if has_layout else None)
    seen: dict[int, HostSeen] = {number: report(number, "forming") for number in (1, 2, 3)}
    hosts = (hosts[0], replace(hosts[1], leaves=Reason("it is told to go")), Host(3, 1, "a", mesh_position=1))
    after = replace(current, number=2, state=GenerationState.PLANNED, hosts=(1, 3), leaving=(2,), layout=layout)
    begun = turn(state, current, hosts, seen, after=after)
    decision = turn(state, current, hosts, seen, after=begun.next, seconds=999)
    assert decision.next is not None
    assert (decision.next.is_closing, decision.job.refused_layout) == (True, None)


def test_link_failure_in_the_only_replica_causes_a_restart() -> None:
    state, current, hosts = only_replica()
    seen: dict[int, HostSeen] = {
        1: report(1, "parked", lost=Lost((1,), "cannot be reached", is_cut=True)),
        2: report(2, "parked", lost=Lost((0,), "cannot be reached", is_cut=True)),
    }
    decision = turn(state, current, hosts, seen)
    assert decision.job.phase is Phase.DRAINING
    assert decision.job.failure is None


def test_ranks_of_a_replica_share_their_micro_batches() -> None:
    snapshot = Snapshot(running(), live(hosts=(1, 2, 3, 4)), FOUR)
    assert snapshot.generation is not None
    plan = plan_of(snapshot, snapshot.generation, 1)
    assert [(member.begin, member.end) for member in plan.members] == [(0, 2), (0, 2), (2, 4), (2, 4)]
    assert plan.layout.tensor == 2


def test_startup_places_full_replicas_on_few_nodes() -> None:
    state = job(spec=spec(**PAIRS))
    decision = decide(Snapshot(state, None, ()), Offer(("a", "b", "a", "b"), ""), Seen({}), at(0), lambda: "ab" * 32)
    assert [(item.node, item.mesh_position) for item in decision.hosts] == [("a", 0), ("a", 1), ("b", 0), ("b", 1)]
    decision = decide(Snapshot(state, None, ()), Offer(("a", "b", "a"), ""), Seen({}), at(0), lambda: "ab" * 32)
    assert len(decision.hosts) == 2


def test_scale_to_a_partial_replica_suggests_valid_counts() -> None:
    assert check_scale_request("j1", spec(**PAIRS), 3) == "must be a multiple of the replica size (2 ranks); use 2 or 4"
    assert check_scale_request("j1", spec(**PAIRS), 4) is None


def test_default_replica_is_one_rank() -> None:
    made = spec(layout={"tensor": 2, "stages": 2}, ranks={})
    assert (made.first_ranks, made.min_ranks, made.max_ranks) == (4, 4, 4)


@pytest.mark.parametrize(("ranks", "near"), [(3, "2 or 4"), (5, "4 or 6")])
def test_partial_replica_rank_counts_are_refused_with_valid_ones(ranks: int, near: str) -> None:
    message = rf"ranks.initial is {ranks}, but must be a multiple of the replica size \(2 ranks\); use {near}"
    changes = {"layout": {"tensor": 2}, "shards": 8, "ranks": {"initial": ranks, "max": 8}}
    with pytest.raises(ValidationError, match=message):
        JobSpec.model_validate(spec().model_dump() | changes)


def parked_without_replicas(mesh_positions: Sequence[int]):
    """A parked job that needs two full replicas, with one host per mesh position; any further ranks are lost."""
    ranks = {"initial": 6, "min": 4, "max": 6}
    state = replace(running(), next_host=7, spec=spec(**PAIRS | {"ranks": ranks, "shards": 6}))
    hosts = tuple(
        Host(number, 1, "a", mesh_position=mesh_position) for number, mesh_position in enumerate(mesh_positions, 1)
    )
    lost = Lost((5,), "closed its connection")
    seen = {host.number: report(host.number, "parked", lost=lost) for host in hosts}
    current = replace(live(hosts=(1, 2, 3, 4, 5, 6)), parked_at=at(0))
    return replace(state, phase=Phase.REGROUPING), current, hosts, seen


def test_parking_times_out_if_enough_ranks_remain_but_too_few_full_replicas() -> None:
    parked = parked_without_replicas((0, 1, 0, 0))
    waiting = turn(*parked, seconds=599)
    assert (waiting.next, waiting.requeue_time) == (None, at(600))
    closing = turn(*parked, seconds=600).next
    assert closing is not None
    assert (closing.hosts, closing.is_closing) == ((1, 2), True)
    assert closing.why == Reason.of("parked_long", count=2, least="4 ranks", seconds=600)


def test_lost_rank_is_replaced_before_an_evicted_one() -> None:
    state, current, hosts, seen = parked_without_replicas((0, 1, 0))
    evicted = replace(hosts[2], leaves=Reason.of("operator_asks"))
    decision = turn(state, current, (*hosts[:2], evicted), seen, room=1, seconds=5)
    assert [(host.number, host.mesh_position) for host in decision.hosts[3:]] == [(7, 1)]


def test_survivor_of_a_long_generation_has_the_whole_timeout_to_park() -> None:
    """It learns of the failure later than the controller does, if it is in the middle of a step."""
    seen = {number: report(number, lived=1) for number in (1, 3, 4)} | {2: killed(2, applied=7)}
    first = turn(running(), live(hosts=(1, 2, 3, 4)), FOUR, seen, seconds=86_400)
    second = turn(first.job, first.generation, first.hosts, seen, after=first.next, seconds=86_401)
    assert [item.number for item in second.hosts if item.state.value == "WANTED"] == [1, 3, 4]
