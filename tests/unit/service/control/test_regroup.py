"""Membership and status of the next generation when ranks fail, join or leave."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

import msgspec
import pytest

from service.control.decide import decide
from service.control.effects import SendCommand, required_effects
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, GenerationState, Host, HostState, Job, PastFailure, Phase, Snapshot
from service.control.state.membership import largest_connected
from service.control.state.observation import Dead, HostSeen, Notice, Seen, Starting
from tests.support.builders import at, failed, generation, host, job, killed, live, report, spec
from tests.support.messages import has_code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import SaveCommand
from workers.common.wire.reports import Exit, Lost, Stuck

NO_ROOM = Offer((), "{cpu 1}; free: node-a cpu 0")
SOON = at(1)
PROBE: dict[str, Any] = {"probe": {"result": "p"}, "numeric_class": {"device": "CPU"}}


def three() -> tuple[Host, ...]:
    return tuple(host(number) for number in (1, 2, 3))


def running(**changes: Any) -> Job:
    values: dict[str, Any] = {"generation": 1, "next_host": 4, "step": 7, "spec": spec(ranks={"initial": 3, "max": 4})}
    return job(Phase.RUNNING, **(values | PROBE | changes))


def of_three(**changes: Any) -> Generation:
    return live(hosts=(1, 2, 3), **changes)


def trains(*numbers: int, **changes: Any) -> dict[int, HostSeen]:
    return {number: report(number, **changes) for number in numbers}


def parked(number: int, lost: int | None, generation: int = 1, *, is_cut: bool = False) -> HostSeen:
    reported = None if lost is None else Lost((lost,), "closed its connection", is_cut)
    return report(number, "parked", generation=generation, received=generation, lost=reported)


def turn(
    state: Job,
    current: Generation,
    hosts: tuple[Host, ...],
    seen: Mapping[int, HostSeen],
    *,
    after: Generation | None = None,
    offer: Offer = NO_ROOM,
    now: datetime = SOON,
    past: tuple[PastFailure, ...] = (),
) -> Decision:
    last = after.number if after is not None else current.number
    return decide(Snapshot(state, current, hosts, past, after, last), offer, Seen(seen), now, lambda: "ab" * 32)


def again(before: Decision, seen: Mapping[int, HostSeen], **options: Any) -> Decision:
    assert before.generation is not None
    return turn(before.job, before.generation, before.hosts, seen, after=before.next, **options)


def states(decision: Decision) -> dict[int, str]:
    return {item.number: item.state.value for item in decision.hosts}


def lost_one(**changes: Any) -> Decision:
    return turn(running(**changes), of_three(), three(), trains(1, 3) | {2: killed(2, applied=7)})


def test_survivors_are_planned_immediately_and_no_other_host_ends() -> None:
    decision = lost_one()
    assert decision.next is not None
    assert (decision.next.number, decision.next.hosts, decision.next.is_in_place) == (2, (1, 3), True)
    assert decision.next.addresses == ("127.0.0.1:1001", "127.0.0.1:1003")
    assert states(decision) == {1: "WANTED", 2: "DOOMED", 3: "WANTED"}
    assert decision.job.phase is Phase.REGROUPING
    assert decision.job.reason == "without rank 1: RANK_CRASH"
    assert decision.generation is not None
    assert (decision.generation.state, decision.generation.outcome) == (GenerationState.LIVE, "RANK_CRASH")
    kinds = [(event.kind, event.text) for event in decision.events]
    assert (
        "RANK_CRASH",
        Reason.of("crashed", rank=1, how="signal 9") + " (RANK_CRASH failure 1 in a row, retry limit 5)",
    ) in kinds


def test_host_that_never_reported_does_not_block_a_regroup() -> None:
    decision = turn(running(), of_three(), three(), {1: parked(1, 1), 2: killed(2), 3: Starting()})
    assert decision.next is not None
    assert decision.next.hosts == (1, 3)
    assert decision.next.addresses == ("127.0.0.1:1001", "127.0.0.1:1003")
    tried = again(decision, {1: parked(1, 1, 2), 3: Starting()}, now=at(5))
    alone = again(tried, {1: parked(1, 1, 2), 3: Starting()}, now=at(6))
    assert alone.next is not None
    assert alone.next.hosts == (1,), "who formed without it says so, and goes on"


def test_the_next_generation_is_live_when_one_member_trains_in_it() -> None:
    entered = again(lost_one(), {1: report(1, generation=2, entered=8, applied=8), 3: parked(3, 1)}, now=at(2))
    assert entered.generation is not None
    assert (entered.generation.number, entered.generation.state, entered.generation.from_step) == (
        2,
        GenerationState.LIVE,
        8,
    )
    (ended,) = entered.closed
    assert (ended.number, ended.state, ended.ended_step, ended.outcome) == (1, GenerationState.ENDED, 8, "RANK_CRASH")
    assert (entered.job.phase, entered.job.generation, entered.next) == (Phase.RUNNING, 2, None)
    assert entered.job.reason == Reason.of(
        "go_on", count=2, step=8, why=Reason.of("without", ranks=1, why="RANK_CRASH")
    )


def test_joining_rank_that_trained_unobserved_counts_as_a_holder() -> None:
    """It joined at step 50 during a controller outage, and then the only other rank was killed."""
    state = running(step=49, next_host=3, spec=spec(ranks={"initial": 1, "max": 2}))
    joining = generation(2, (1, 2), addresses=("x:1", "x:2"), is_in_place=True)
    newcomer = report(2, "parked", generation=2, received=2, lived=2, entered=50, step=70, applied=71)
    decision = turn(state, live(hosts=(1,)), (host(1), host(2)), {1: killed(1, received=2), 2: newcomer}, after=joining)
    assert decision.generation is not None
    assert (decision.generation.number, decision.generation.from_step) == (2, 50)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.is_in_place) == ((2,), True)


def test_second_death_during_rendezvous_leads_to_another_plan() -> None:
    second = again(lost_one(), {1: parked(1, 1), 3: killed(3, applied=7)})
    assert second.next is not None
    assert (second.next.number, second.next.hosts) == (3, (1,))
    (dropped,) = second.closed
    assert (dropped.number, dropped.state, dropped.outcome) == (2, GenerationState.ENDED, "RANK_CRASH")


def test_joining_rank_cannot_continue_without_a_state_holder() -> None:
    four = (*three(), host(4))
    grown = turn(running(desired_ranks=4), of_three(), four, trains(1, 2, 3) | {4: report(4, "ready", received=0)})
    assert grown.next is not None
    dead = {number: killed(number) for number in (1, 2, 3)} | {4: report(4, "ready", received=0)}
    decision = again(grown, dead)
    assert (decision.job.phase, decision.job.ending) == (Phase.DRAINING, Phase.WAITING)
    assert set(states(decision).values()) == {"DOOMED"}
    assert decision.next is None


def test_peer_reports_exclude_unresponsive_but_not_parked_ranks() -> None:
    """Rank 0 closed its connections after rank 1 died. Only rank 1 is excluded, after a grace period."""
    seen = {1: parked(1, 1), 2: report(2), 3: parked(3, 0)}
    waits = turn(running(), of_three(), three(), seen)
    assert waits.next is None
    assert waits.requeue_time == at(1.3)
    late = again(waits, seen, now=at(1.3))
    assert late.next is not None
    assert late.next.hosts == (1, 3)
    assert late.generation is not None
    assert late.generation.outcome == "NODE_LOST"
    with_cause = again(waits, seen | {2: killed(2)}, now=at(1.1))
    assert with_cause.generation is not None
    assert with_cause.generation.outcome == "RANK_CRASH"


def test_a_large_job_waits_for_the_reports_that_the_controller_has_not_received_yet() -> None:
    """Rank 1 is healthy and parked, but its report is queued behind those of the others."""
    numbers = tuple(range(1, 513))
    state = running(next_host=513, spec=spec(shards=512, ranks={"initial": 512, "max": 512}))
    seen = {number: parked(number, 1) for number in numbers} | {2: report(2)}
    waits = turn(state, live(hosts=numbers), tuple(map(host, numbers)), seen)
    assert again(waits, seen, now=at(2)).next is None
    assert again(waits, seen, now=at(3)).next.hosts == (1, *numbers[2:])


def test_each_suspicion_gets_its_own_grace_period() -> None:
    """An earlier failure or storage error must not use up the grace period of the next failure."""
    seen = {1: parked(1, 1), 2: report(2), 3: parked(3, 0)}
    first = turn(running(), of_three(), three(), seen)
    over = again(first, trains(1, 2, 3), now=at(2))
    assert again(over, seen, now=at(60)).requeue_time == at(60.3)
    troubled = turn(running(trouble="the disk is full"), of_three(), three(), trains(1, 2, 3))
    assert again(troubled, seen, now=at(60)).requeue_time == at(60.3)


def test_single_link_failure() -> None:
    first = turn(running(), of_three(), three(), {1: parked(1, 2), 2: parked(2, 0), 3: parked(3, 0)})
    assert first.next is not None
    assert first.next.hosts == (1, 2, 3), "a connection may break without a rank's fault: once they try again"
    second = again(first, {1: parked(1, 2, 2), 2: parked(2, 0, 2), 3: parked(3, 0, 2, is_cut=True)})
    assert second.next is not None
    assert second.next.hosts == (1, 2)
    assert second.next.why == Reason.of("cut", ranks="2", pairs="0 and 2")
    assert states(second)[3] == "DOOMED"


def test_reported_step_never_decreases() -> None:
    """The only rank that had applied step 8 dies. The reported step is the one that all ranks had applied."""
    ahead = {1: report(1, step=7, applied=7), 2: killed(2, step=7, applied=8), 3: report(3, step=7, applied=7)}
    before = turn(running(step=6), of_three(), three(), trains(1, 2, 3, step=7, applied=7))
    lost = again(before, ahead)
    entered = again(lost, trains(1, 3, generation=2, entered=7, step=7, applied=7))
    assert [decision.job.step for decision in (before, lost, entered)] == [7, 7, 7]


@pytest.mark.parametrize(
    ("cuts", "found"),
    [((), (1, 2, 3, 4)), (((1, 2),), (1, 3, 4)), (((1, 2), (1, 3), (1, 4)), (2, 3, 4)), (((1, 2), (3, 4)), (1, 3))],
)
def test_the_largest_connected_set_is_taken(cuts: tuple[tuple[int, int], ...], found: tuple[int, ...]) -> None:
    assert largest_connected((1, 2, 3, 4), cuts) == found
    many = tuple(range(1, 20))
    kept = largest_connected(many, [(1, other) for other in range(2, 20)])
    assert kept == many[1:]


def test_replacement_launches_after_its_backoff_during_training() -> None:
    entered = again(lost_one(), trains(1, 3, generation=2, entered=8), now=at(1.1))
    assert entered.requeue_time == at(1.2), "0.2 s after the survivors' plan"
    joining = again(entered, trains(1, 3, generation=2), now=at(2.2), offer=Offer(("b",), "x"))
    newcomer = joining.hosts[-1]
    assert (newcomer.number, newcomer.node, newcomer.wanted_at) == (4, "b", at(2.2))
    assert joining.job.phase is Phase.RUNNING
    starting = again(joining, trains(1, 3, generation=2) | {4: Starting()}, now=at(2.5))
    assert starting.next is None
    grown = again(starting, trains(1, 3, generation=2) | {4: report(4, "ready", received=0)}, now=at(3))
    assert grown.next is not None
    assert (grown.next.hosts, grown.next.why) == ((1, 3, 4), Reason.of("more", ranks="1 rank"))
    assert grown.job.phase is Phase.RUNNING, "the others train on until they agree on a step"


def test_rank_of_another_numeric_class_is_refused() -> None:
    other = report(4, "ready", received=0, numeric_class={"device": "Ascend"})
    decision = turn(running(), of_three(), (*three(), host(4)), trains(1, 2, 3) | {4: other})
    assert decision.next is None
    assert states(decision)[4] == "DOOMED"
    assert any(has_code(event.text, "class_differs", parts="device") for event in decision.events)


@pytest.mark.parametrize(
    "observed", [Dead("its actor died", False, True), failed(4), killed(4)], ids=["host gone", "failed", "killed"]
)
def test_failed_joining_rank_does_not_affect_the_members(observed: HostSeen) -> None:
    decision = turn(running(), of_three(), (*three(), host(4)), trains(1, 2, 3) | {4: observed})
    assert (decision.job.phase, decision.next) == (Phase.RUNNING, None)
    assert states(decision)[4] == "DOOMED"
    assert "JOIN_FAILED" in [event.kind for event in decision.events]


def test_scale_down_evicts_the_last_ranks_gracefully() -> None:
    decision = turn(running(desired_ranks=1), of_three(), three(), trains(1, 2, 3))
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.leaving) == ((1,), (2, 3))
    assert decision.next.why == Reason.of("less", ranks="2 ranks")
    assert set(states(decision).values()) == {"WANTED"}, "they do their part in the save under way first"
    leaves = again(
        decision, {1: report(1, generation=2), 2: report(2, "stopped", generation=2), 3: report(3)}, now=at(2)
    )
    assert states(leaves) == {1: "WANTED", 2: "DOOMED", 3: "WANTED"}
    late = again(leaves, {1: report(1, generation=2), 3: report(3)}, now=at(200))
    assert states(late)[3] == "DOOMED"


def asked(number: int = 2, **changes: Any) -> Job:
    return running(desired_leaving=(number,), **changes)


def test_evicted_rank_leaves_immediately_if_enough_remain() -> None:
    marked = turn(asked(), of_three(), three(), trains(1, 2, 3))
    assert [event.text for event in marked.events] == [
        Reason.of("is_to_leave", rank=1, host=2, why=Reason.of("operator_asks"))
    ]
    leaving = again(marked, trains(1, 2, 3), offer=Offer(("b",), "x"))
    assert leaving.next is not None
    assert (leaving.next.hosts, leaving.next.leaving) == ((1, 3), (2,))
    assert leaving.next.why == Reason.of("leaves", rank=1, why=Reason.of("operator_asks"))
    seen = trains(1, 3, generation=2, entered=8) | {2: report(2, "stopped", generation=2)}
    assert leaving.next.planned_at == at(1)
    gone = again(leaving, seen, now=at(1.1), offer=Offer(("b",), "x"))
    assert states(gone) == {1: "WANTED", 2: "DOOMED", 3: "WANTED"}
    joining = again(gone, seen, now=at(1.2), offer=Offer(("b",), "x"))
    assert states(joining)[4] == "WANTED"


def test_preempted_rank_leaves_like_an_evicted_one() -> None:
    seen = trains(1, 3) | {2: report(2, notice="told to go by SIGTERM")}
    leaving = again(turn(running(), of_three(), three(), seen), seen)
    assert leaving.next is not None
    assert (leaving.next.hosts, leaving.next.why) == ((1, 3), Reason.of("leaves", rank=1, why="told to go by SIGTERM"))
    newcomer = trains(1, 2, 3) | {4: report(4, "compiling", received=0, notice="told to go by SIGTERM")}
    refused = again(turn(running(), of_three(), (*three(), host(4)), newcomer), newcomer)
    assert states(refused)[4] == "DOOMED"


def test_replacement_joins_before_an_indispensable_rank_leaves() -> None:
    state = asked(spec=spec(ranks={"initial": 3, "min": 3, "max": 4}))
    room = Offer(("b",), "x")
    starting = again(turn(state, of_three(), three(), trains(1, 2, 3)), trains(1, 2, 3), offer=room)
    assert (starting.next, states(starting)[4]) == (None, "WANTED")
    waits = again(starting, trains(1, 2, 3) | {4: Starting()})
    assert (waits.next, waits.events) == (None, ())
    swapped = again(waits, trains(1, 2, 3) | {4: report(4, "ready", received=0)}, now=at(3))
    assert swapped.next is not None
    assert (swapped.next.hosts, swapped.next.leaving) == ((1, 3, 4), (2,))
    assert swapped.next.why == Reason.all(
        [Reason.of("more", ranks="1 rank"), Reason.of("leaves", rank=1, why=Reason.of("operator_asks"))]
    )


def test_change_falls_back_to_a_checkpoint_with_an_event() -> None:
    state = asked(spec=spec(ranks={"initial": 3, "min": 3, "max": 4}))
    closing = again(turn(state, of_three(), three(), trains(1, 2, 3)), trains(1, 2, 3))
    assert closing.next is not None
    assert (closing.next.hosts, closing.next.is_closing) == ((1, 2, 3), True)
    assert closing.next.why == Reason.of("no_successor", ranks=1, least=3)
    assert again(closing, trains(1, 2, 3), offer=Offer(("b",), "x")).hosts == closing.hosts, "it is gone through with"
    saving = {number: report(number, "saving", generation=2, entered=8) for number in (1, 2, 3)}
    live_one = again(closing, saving)
    assert (live_one.next, again(live_one, saving).next) == (None, None)
    stopped = again(live_one, saving | {3: report(3, "stopped", generation=2)})
    assert (stopped.job.phase, stopped.job.ending) == (Phase.DRAINING, Phase.WAITING)
    assert has_code(stopped.job.reason, "saved_and_waits", step=7)


def test_one_evicted_rank_stays_until_a_joining_rank_has_the_state() -> None:
    state = running(desired_leaving=(1, 2, 3), spec=spec(ranks={"initial": 1, "max": 4}))
    hosts = (replace(host(1), leaves="its operator asks"), host(4))
    current = live(hosts=(1,))
    seen = {1: report(1), 4: report(4, "ready", received=0)}
    first = turn(state, current, hosts, seen)
    assert first.next is not None
    assert first.next.hosts == (1, 4)
    second = again(first, trains(1, 4, generation=2, entered=8))
    third = second if second.next is not None else again(second, trains(1, 4, generation=2))
    assert third.next is not None
    assert (third.next.hosts, third.next.leaving) == ((4,), (1,))


def test_sole_rank_with_one_micro_batch_leaves_by_checkpoint() -> None:
    state = running(spec=spec(shards=1, ranks={"initial": 1}))
    hosts = (replace(host(1), leaves="its operator asks"),)
    decision = turn(state, live(hosts=(1,)), hosts, trains(1), offer=Offer(("b",), "x"))
    assert decision.next is not None
    assert decision.next.is_closing


def test_death_during_a_closing_generation_leads_to_another_plan() -> None:
    closing = live(2, (1, 2, 3), is_closing=True, is_in_place=True, why="parked")
    seen = {1: parked(1, 2, 2), 2: parked(2, 2, 2), 3: killed(3)}
    decision = turn(running(generation=2), closing, three(), seen)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.is_closing, decision.next.why) == ((1, 2), True, "parked")


def test_parked_ranks_checkpoint_and_release_hosts_after_the_timeout() -> None:
    state = running(spec=spec(ranks={"initial": 3, "min": 2, "max": 4}, limits={"park_for": 60}))
    parking = turn(state, of_three(), three(), {1: parked(1, 1), 2: killed(2), 3: killed(3)})
    assert again(parking, {1: parked(1, 1)}, now=at(2)).requeue_time == at(61)
    assert again(parking, {1: parked(1, 1)}, now=at(60)).next is None
    closing = again(parking, {1: parked(1, 1)}, now=at(61))
    assert closing.next is not None
    assert (closing.next.hosts, closing.next.is_closing) == ((1,), True)
    assert closing.next.why == Reason.of("parked_long", count=1, least="2 ranks", seconds=60)


def test_insufficient_joining_rank_does_not_extend_parking() -> None:
    """Two of four ranks remain and one more fits, so they would occupy capacity without training."""
    state = running(spec=spec(ranks={"initial": 4, "min": 4, "max": 4}), next_host=5)
    four = live(hosts=(1, 2, 3, 4))
    hosts = tuple(host(number) for number in (1, 2, 3, 4))
    seen = {1: parked(1, 2), 2: parked(2, 3), 3: killed(3), 4: killed(4)}
    waits = turn(state, four, hosts, seen, offer=Offer(("a",), ""))
    more = again(waits, seen, offer=Offer(("a",), ""), now=at(10))
    assert states(more)[5] == "WANTED"
    late = again(more, seen | {5: report(5, "ready", received=0)}, now=at(700))
    assert late.next is not None
    assert late.next.is_closing


def test_too_few_ranks_park_until_more_join() -> None:
    state = running(spec=spec(ranks={"initial": 3, "min": 2, "max": 4}))
    parking = turn(state, of_three(), three(), {1: parked(1, 1), 2: killed(2), 3: killed(3)})
    assert (parking.job.phase, parking.next) == (Phase.REGROUPING, None)
    assert parking.job.reason == Reason.of("parked", count=1, least="2 ranks")
    waits = again(parking, {1: parked(1, 1)}, now=at(2))
    assert waits.job.reason == Reason.of(
        "missing", ranks="1 rank", wanted=3, missing=2, room="{cpu 1}; free: node-a cpu 0"
    )
    assert again(waits, {1: parked(1, 1)}, now=at(3)).events == ()
    joining = again(waits, {1: parked(1, 1)}, now=at(4), offer=Offer(("b",), "x"))
    grown = again(joining, {1: parked(1, 1), 4: report(4, "ready", received=0)}, now=at(5))
    assert grown.next is not None
    assert grown.next.hosts == (1, 4)
    launched = again(waits, {1: parked(1, 1)}, now=at(4), offer=Offer(("b", "b"), "x"))
    assert again(launched, {1: parked(1, 1)}, now=at(5)).job.reason == parking.job.reason, "it is not training yet"
    assert again(grown, trains(1, 4, generation=2, entered=7), now=at(6)).job.phase is Phase.RUNNING


def test_exception_is_retried_once_then_is_a_user_error() -> None:
    first = turn(running(), of_three(), three(), trains(1, 3) | {2: failed(2, "step", "ValueError: x")})
    assert first.next is not None
    past = (PastFailure("USER", 3, "rank 2: ValueError: x"),)
    second = turn(running(), of_three(), three(), trains(1, 3) | {2: failed(2, "step", "ValueError: x")}, past=past)
    assert second.job.ending is Phase.FAILED
    assert second.job.failure == {"kind": "USER", "text": "rank 1: ValueError: x", "step": 3, "traceback": "trace"}


def test_exit_zero_in_the_middle() -> None:
    """Only the end record means success. A second early exit at the same step is a user error."""
    observed = report(2)
    ended = replace(observed, report=msgspec.structs.replace(observed.report, exit=Exit(0, None, False, "")))
    assert turn(running(), of_three(), three(), trains(1, 3) | {2: ended}).next is not None
    past = (PastFailure("RANK_CRASH", 0, "rank 0 ended with exit code 0 and no end record"),)
    second = turn(running(), of_three(), three(), trains(1, 3) | {2: ended}, past=past)
    assert second.job.ending is Phase.FAILED
    assert second.job.reason.startswith("USER")


def test_repeated_kill_at_one_step_is_not_a_user_error() -> None:
    past = (PastFailure("RANK_CRASH", 7, "rank 1 ended with signal 9 and no end record"),)
    seen = trains(1, 3) | {2: killed(2, applied=7)}
    assert turn(running(), of_three(), three(), seen, past=past).next is not None


@pytest.mark.parametrize("observed", [Dead("its node is gone", True, False), None], ids=["dead", "not known any more"])
def test_a_lost_node_has_its_own_budget(observed: HostSeen | None) -> None:
    seen = trains(1, 3) | ({2: observed} if observed is not None else {})
    decision = turn(running(), of_three(), three(), seen)
    assert decision.generation is not None
    assert decision.generation.outcome == "NODE_LOST"


def test_scale_up_without_capacity_is_reported_and_training_continues() -> None:
    decision = turn(running(desired_ranks=4), of_three(), three(), trains(1, 2, 3))
    assert (decision.job.phase, decision.next) == (Phase.RUNNING, None)
    assert decision.job.reason == Reason.of(
        "missing", ranks="3 ranks", wanted=4, missing=1, room="{cpu 1}; free: node-a cpu 0"
    )
    few = running(spec=spec(ranks={"initial": 4, "max": 4}), reason=decision.job.reason)
    assert turn(few, of_three(), three(), trains(1, 2, 3)).job.reason == Reason.of("in_training", ranks="3 ranks"), (
        "nobody asks any more"
    )
    back = again(replace(decision, job=replace(decision.job, desired_ranks=None)), trains(1, 2, 3))
    assert back.job.reason == Reason.of("in_training", ranks="3 ranks")


def test_withdrawn_scale_up_terminates_the_joining_ranks() -> None:
    hosts = (*three(), host(4))
    seen: dict[int, HostSeen] = trains(1, 2, 3) | {4: Starting()}
    decision = turn(running(desired_ranks=3), of_three(), hosts, seen)
    assert states(decision)[4] == "DOOMED"


def test_a_cancel_ends_the_planned_generation_too() -> None:
    before = lost_one()
    decision = again(replace(before, job=replace(before.job, desired_run="cancel")), trains(1, 3))
    assert (decision.job.phase, decision.job.ending, decision.next) == (Phase.DRAINING, Phase.CANCELLED, None)
    assert [item.number for item in decision.closed] == [2]


def test_capacity_of_gone_hosts_is_released_during_training() -> None:
    decision = again(lost_one(), trains(1, 3, generation=2, entered=8) | {2: Dead("ended", False, True)})
    assert states(decision)[2] == HostState.GONE.value


def test_joining_rank_that_never_starts_rendezvous_is_excluded() -> None:
    waiting = {4: report(4, "ready", received=2)}
    four = (*three(), host(4))
    grown = turn(running(desired_ranks=4), of_three(), four, trains(1, 2, 3) | {4: report(4, "ready", received=0)})
    assert grown.next is not None
    forming = {number: report(number, "forming", received=2) for number in (1, 2, 3)} | waiting
    early = again(grown, forming, now=at(20))
    assert (early.next, early.requeue_time) == (grown.next, at(31))
    late = again(early, forming, now=at(31))
    assert late.next is not None
    assert late.next.hosts == (1, 2, 3)
    assert states(late)[4] == "DOOMED"


def test_joining_rank_death_during_rendezvous_spares_the_live_generation() -> None:
    four = (*three(), host(4))
    grown = turn(running(desired_ranks=4), of_three(), four, trains(1, 2, 3) | {4: report(4, "ready", received=0)})
    died = again(grown, trains(1, 2, 3) | {4: killed(4)})
    assert died.next is not None
    assert (died.next.hosts, died.closed[0].outcome) == ((1, 2, 3), "RANK_CRASH")
    assert died.generation is not None
    assert died.generation.outcome == ""


def test_joining_rank_of_an_abandoned_plan_joins_the_next() -> None:
    """The rank is then parked in a generation that never went live."""
    state = running(spec=spec(ranks={"initial": 3, "min": 3, "max": 4}))
    waits = of_three(outcome="RANK_CRASH", parked_at=at(0))
    hosts = (host(1), replace(host(2), state=HostState.GONE), host(3), host(4))
    decision = turn(state, waits, hosts, {1: parked(1, 1), 3: parked(3, 1), 4: parked(4, 0, 2)})
    assert decision.next is not None
    assert decision.next.hosts == (1, 3, 4)


def test_joining_rank_of_an_abandoned_plan_is_planned_once() -> None:
    four = (*three(), host(4))
    grown = turn(running(desired_ranks=4), of_three(), four, trains(1, 2, 3) | {4: report(4, "ready", received=0)})
    lost = again(grown, {1: parked(1, 2, 2), 2: killed(2), 3: parked(3, 1, 2), 4: report(4, "ready", received=0)})
    assert lost.next is not None
    assert lost.next.hosts == (1, 3, 4)


def test_evicted_sole_holder_stays() -> None:
    """The joining ranks of an abandoned plan hold no state."""
    state = running(desired_leaving=(1,), spec=spec(ranks={"initial": 3, "min": 1, "max": 4}))
    hosts = (replace(host(1), leaves="its operator asks"), host(2), host(3), host(4))
    planned = generation(2, (1, 2, 3, 4), is_in_place=True, addresses=("a", "b", "c", "d"))
    seen = trains(1) | {number: report(number, "ready", received=0) for number in (2, 3)} | {4: killed(4)}
    decision = turn(state, live(hosts=(1,)), hosts, seen, after=planned)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.leaving) == ((1, 2, 3), ())


def with_notice(by: float | None, *numbers: int) -> Seen:
    return Seen(
        trains(1, 2, 3),
        notices={number: Notice("its node drains", None if by is None else at(by)) for number in numbers},
    )


def noticed(before: Decision, seen: Seen, now: float, offer: Offer = NO_ROOM) -> Decision:
    assert before.generation is not None
    last = (before.next or before.generation).number
    rows = Snapshot(before.job, before.generation, before.hosts, (), before.next, last)
    return decide(rows, offer, seen, at(now), lambda: "ab" * 32)


def test_draining_ranks_leave_immediately_if_others_hold_the_state() -> None:
    start = Decision(running(), of_three(), three())
    marked = noticed(start, with_notice(60, 2), 1)
    decision = noticed(marked, with_notice(60, 2), 1)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.leaving) == ((1, 3), (2,))
    assert "its node drains" in decision.next.why


def test_sole_replica_checkpoints_on_notice_and_leaves_before_the_deadline() -> None:
    """The grace period is too short for a replacement, so the save must finish before the deadline."""
    start = Decision(running(spec=spec(ranks={"initial": 1, "max": 4})), live(hosts=(1,)), (host(1),))
    seen = with_notice(60, 1)
    room = Offer(("b",), "")
    marked = noticed(start, seen, 1, room)
    rows = Snapshot(marked.job, marked.generation, marked.hosts)
    assert SaveCommand(1, 5, 7) in [
        effect.command for effect in required_effects(rows, seen, 5) if isinstance(effect, SendCommand)
    ]
    waits = noticed(marked, seen, 2, room)
    assert waits.next is None, "a newcomer elsewhere may still take over"
    assert len(waits.hosts) == 2
    late = noticed(waits, seen, 51, room)
    assert late.next is not None
    assert late.next.is_closing
    assert has_code(late.next.why, "places_go")


def test_signal_deadline_comes_from_the_spec() -> None:
    there = trains(1, 2) | {3: report(3, notice="told to go by SIGTERM")}
    decision = turn(running(), of_three(), three(), there)
    assert [item.leaves_by for item in decision.hosts] == [None, None, at(31)]


def test_earlier_deadline_overrides_a_previous_notice() -> None:
    start = Decision(running(spec=spec(ranks={"initial": 1, "max": 4})), live(hosts=(1,)), (host(1),))
    marked = noticed(noticed(start, with_notice(None, 1), 1), with_notice(20, 1), 2)
    assert [item.leaves_by for item in marked.hosts] == [at(20)]


@pytest.mark.parametrize(("earlier_hangs", "step", "expected"), [(4, 1, "DOOMED"), (5, 1, "WANTED"), (1, 7, "WANTED")])
def test_the_early_hang_timeout_needs_a_retry_and_applies_once_per_step(earlier_hangs, step, expected) -> None:
    seen = {}
    for number, how in {1: "waiting", 2: "idle", 3: "waiting"}.items():
        stuck = Stuck(how, "fetch", 7, 72.0, is_early=True)
        seen[number] = replace(report(number), report=msgspec.structs.replace(report(number).report, stuck=stuck))
    past = (PastFailure("HANG", step, "hung"),) * earlier_hangs
    decision = turn(running(), of_three(), three(), seen, past=past)
    assert states(decision)[2] == expected
    assert any(event.kind == "TROUBLE" for event in decision.events) == (expected == "WANTED"), "a stall has a cause"


def test_hang_is_detected_while_a_generation_is_planned() -> None:
    grown = turn(
        running(desired_ranks=4), of_three(), (*three(), host(4)), trains(1, 2, 3) | {4: report(4, "ready", received=0)}
    )
    assert grown.next is not None
    hung = [
        replace(there, report=msgspec.structs.replace(there.report, stuck=Stuck(how, "compute", 7, 12.0)))
        for there, how in ((report(1), "waiting"), (report(2), "idle"))
    ]
    decision = again(grown, trains(3) | {1: hung[0], 2: hung[1], 4: report(4, "ready", received=0)})
    assert states(decision)[2] == "DOOMED"
    assert decision.next is not None
    assert 2 not in decision.next.hosts
