"""Autoscaling uses idle capacity when it is worthwhile, and releases it for waiting jobs."""

from dataclasses import replace
from typing import Any

import pytest

from service.control.decide import decide
from service.control.lifecycle.draft import Decision, Draft
from service.control.policies.balance import propose_rebalance
from service.control.policies.scaling import Timings, predict_step_time, propose_scale_up
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, GenerationSpeed, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Seen
from tests.support.builders import at, host, job, live, report, spec
from workers.common.messages.reason import Reason

PACE = {"step_seconds": 0.4, "shard_seconds": 0.1}
PROBE: dict[str, Any] = {"probe": {"result": "p"}, "numeric_class": {"device": "CPU"}}
ROOM = Offer(("a", "a", "a", "a", "a", "a"), "{cpu 1}; free: node-a cpu 6")
NONE = Offer((), "{cpu 1}; free: node-a cpu 0")
RANKS = {"initial": 2, "min": 1, "max": 8}


def running(**changes: Any) -> Job:
    """A job of two ranks and eight shards that may grow to eight, with a thousand steps to go."""
    values: dict[str, Any] = {
        "generation": 1,
        "next_host": 3,
        "steps_total": 1000,
        "spec": spec(ranks=RANKS, shards=8, steps=1000),
    }
    return job(Phase.RUNNING, **(values | PROBE | changes))


def turn(
    state: Job,
    offer: Offer,
    seconds: float,
    *,
    hosts: int = 2,
    pace: dict[str, float] = PACE,
    generation_speeds: tuple[GenerationSpeed, ...] = (),
    current: Generation | None = None,
) -> Decision:
    numbers = tuple(range(1, hosts + 1))
    values: dict[str, Any] = {"step": 0, "steps_total": 1000, **pace}
    seen: dict[int, HostSeen] = {number: report(number, **values) for number in numbers}
    there = tuple(host(number) for number in numbers)
    snapshot = Snapshot(state, current or live(hosts=numbers), there, (), None, 1, generation_speeds)
    return decide(snapshot, offer, Seen(seen), at(seconds), lambda: "ab" * 32)


def event_texts(decision: Decision) -> list[str]:
    return [event.text for event in decision.events if event.kind == "SCALING"]


def test_stable_free_capacity_is_used() -> None:
    first = turn(running(), ROOM, 10)
    assert (first.job.target, first.job.room_since, event_texts(first)) == (2, at(10), [])
    assert first.requeue_time == at(60)
    later = turn(first.job, ROOM, 70)
    assert later.job.target == 8
    assert event_texts(later) == [
        Reason.of("grows", have=2, ranks="8 ranks", patience=60, faster="75%", saved=300, stall="1.00")
    ]
    assert [item.number for item in later.hosts] == [1, 2, 3, 4, 5, 6, 7, 8]


def test_rescale_loop() -> None:
    first = turn(running(), ROOM, 10)
    gone = turn(first.job, NONE, 69)
    assert gone.job.room_since is None
    back = turn(gone.job, ROOM, 71)
    assert (back.job.target, back.job.room_since) == (2, at(71))


def test_no_scaling_before_measurements() -> None:
    waits = turn(running(room_since=at(0)), ROOM, 70, pace={})
    assert (waits.job.target, event_texts(waits), waits.requeue_time) == (2, [], at(71))


def test_ranks_that_a_user_pinned_stay_pinned() -> None:
    pinned = turn(running(desired_ranks=2, room_since=at(0), aim=4, scaling="grow"), ROOM, 70)
    assert (pinned.job.target, pinned.job.aim, pinned.job.room_since, pinned.job.scaling) == (2, None, None, "")


def test_rejected_scale_up_is_explained_once() -> None:
    short = turn(running(room_since=at(0), step=997), ROOM, 70)
    assert short.job.target == 2
    assert event_texts(short) == [Reason.of("no_time", ranks="2 ranks", most=8, saved=0.9, stall="1.00")]
    assert short.requeue_time == at(130)
    assert event_texts(turn(short.job, ROOM, 130)) == []


def test_zero_stabilization_window_does_not_busy_loop() -> None:
    """Otherwise the reconcile loop would spin."""
    hasty = spec(ranks=RANKS, shards=8, steps=1000, scaling={"patience": 0})
    assert turn(running(room_since=at(0), step=997, spec=hasty), ROOM, 70).requeue_time == at(71)


def test_smallest_equally_fast_rank_count_is_selected() -> None:
    """With eight micro-batches, five, six or seven ranks are no faster than four."""
    assert propose_scale_up(running(), 2, 7, Timings(0.4, 0.1, 1.0, 0.0, {})).ranks == 4
    assert propose_scale_up(running(), 4, 7, Timings(0.2, 0.1, 1.0, 0.0, {})).rule == "no gain"


def test_measurements_override_predictions() -> None:
    paces = {4: 0.395, 8: 0.41}
    assert predict_step_time(running(), 2, 4, Timings(0.4, 0.1, 1.0, 0.0, paces)) == 0.395
    refused = propose_scale_up(running(), 2, 8, Timings(0.4, 0.1, 1.0, 0.0, dict.fromkeys(range(3, 9), 0.395)))
    assert refused.why == Reason.of("no_gain", ranks="2 ranks", most=8, faster="1%", least="5%")


def test_scale_up_without_gain_is_reverted() -> None:
    before = GenerationSpeed(2, 100, 40.0, 0.0, 8.0)
    grown = turn(running(aim=4, step=20), NONE, 61, hosts=4, generation_speeds=(before,))
    assert grown.job.target == 2
    assert event_texts(grown) == [Reason.of("no_faster", ranks="2 ranks", now=0.4, have=4, then=0.4, before=2)]
    pace = {"step_seconds": 0.2, "shard_seconds": 0.1}
    assert turn(running(aim=4, step=20), NONE, 61, hosts=4, generation_speeds=(before,), pace=pace).job.target == 4


def test_scale_up_is_reverted_only_once_its_step_time_will_be_remembered() -> None:
    before = GenerationSpeed(2, 100, 40.0, 0.0, 8.0)
    assert turn(running(aim=4, step=19), NONE, 61, hosts=4, generation_speeds=(before,)).job.target == 4
    useless = GenerationSpeed(4, 20, 8.0, 0.0, 8.0)
    back = turn(running(step=20, room_since=at(0)), Offer(("a", "a"), ""), 61, generation_speeds=(before, useless))
    assert back.job.target == 3, "four ranks are predicted to be fastest, but were measured to be slow"


def test_measured_stall_is_the_cost_of_a_change() -> None:
    generation_speeds = (GenerationSpeed(2, 10, 4.0, 0.0, 8.0), GenerationSpeed(3, 10, 4.0, 90.0, 8.0))
    costly = turn(running(room_since=at(0)), ROOM, 70, generation_speeds=generation_speeds)
    assert event_texts(costly) == [Reason.of("no_time", ranks="2 ranks", most=8, saved=294.0, stall="90.00")]


def test_capacity_of_an_unreplaced_rank_is_released() -> None:
    less = turn(running(aim=4, next_host=5), NONE, 5, hosts=3)
    assert (less.job.target, event_texts(less)) == (3, [Reason.of("room_lost", ranks="3 ranks")])


def test_reclaimed_ranks_leave_as_a_rescale() -> None:
    why = Reason.of("asked_back", ranks="1 rank")
    asked = turn(running(aim=4, next_host=5), replace(NONE, ranks=3, released=(2,), why=why), 5, hosts=4)
    assert (asked.job.target, event_texts(asked)) == (3, [why])
    assert asked.next is not None
    assert (asked.next.hosts, asked.next.leaving, asked.next.why) == (
        (1, 3, 4),
        (2,),
        Reason.of("less", ranks="1 rank"),
    )


def test_fixed_size_job_does_not_borrow() -> None:
    decision = turn(running(spec=spec(ranks={"initial": 2, "min": 1, "max": 2}, shards=8)), ROOM, 70)
    assert (decision.job.target, decision.next, decision.job.room_since) == (2, None, None)


def uneven(micro_batch: tuple[float, float], seconds: float = 70, **changes: Any) -> tuple[Draft, str | None]:
    state = running(spec=spec(ranks=RANKS, shards=8, steps=1000, balance="measured"), **changes)
    seen: dict[int, HostSeen] = {
        number: report(number, step_seconds=1.0, shard_seconds=value) for number, value in enumerate(micro_batch, 1)
    }
    snapshot = Snapshot(state, live(), (host(1), host(2)), (), None, 1)
    draft = Draft(state, snapshot.generation, snapshot.hosts, Seen(seen), at(seconds), snapshot, [])
    return draft, propose_rebalance(draft)


def test_micro_batches_are_rebalanced_around_a_straggler() -> None:
    _, why = uneven((0.1, 0.3))
    assert why == (Reason.of("dealt_anew", before="4-4", after="6-2", then=0.6, now=1.2))


@pytest.mark.parametrize(
    ("micro_batch", "seconds", "step"),
    [((0.1, 0.11), 70, 0), ((0.1, 0.0), 70, 0), ((0.1, 0.3), 59, 0), ((0.1, 0.3), 70, 995)],
    ids=["alike", "not measured", "too soon", "nearly done"],
)
def test_unprofitable_rebalancing_is_skipped(micro_batch: tuple[float, float], seconds: float, step: int) -> None:
    assert uneven(micro_batch, seconds, step=step)[1] is None


def test_next_generation_stores_its_assignment() -> None:
    measured = spec(ranks=RANKS, shards=8, steps=1000, balance="measured")
    seen: dict[int, HostSeen] = {
        1: report(1, step_seconds=1.0, shard_seconds=0.1),
        2: report(2, step_seconds=1.0, shard_seconds=0.3),
    }
    snapshot = Snapshot(running(spec=measured, step=5), live(), (host(1), host(2)), (), None, 1)
    decision = decide(snapshot, NONE, Seen(seen), at(70), lambda: "ab" * 32)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.shares) == ((1, 2), (6, 2))
    assert decision.next.ranges(8) == ((0, 6), (6, 8))
    assert decision.job.phase is Phase.RUNNING
