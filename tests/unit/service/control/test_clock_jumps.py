"""Timeouts stay bounded after the clock jumps back."""

from dataclasses import replace
from datetime import timedelta

from service.control.decide import decide
from service.control.health.nodes import QUARANTINE, QUARANTINE_DURATION, Cordon, apply_cordons
from service.control.lifecycle.clock_jumps import clamp_row
from service.control.scheduling.claims import Offer
from service.control.state.idle_time import Moment, get_time, set_time
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Node, Seen
from tests.support.builders import NOW, at, generation, host, job, live, report

HOUR = timedelta(hours=1)


def test_future_timestamps_are_clamped() -> None:
    before = live(planned_at=NOW + HOUR, live_at=NOW + 2 * HOUR)
    after = clamp_row(NOW, before)
    assert (after.planned_at, after.live_at, after.ended_at) == (NOW, NOW, None)


def test_future_stalls_and_shutdowns_are_clamped() -> None:
    for moment in Moment:
        for planned_at in (NOW - HOUR, NOW + HOUR):
            before = set_time(live(planned_at=planned_at), moment, NOW + 2 * HOUR)
            assert get_time(clamp_row(NOW, before), moment) == NOW


def test_the_start_of_a_standby_timeout_is_clamped() -> None:
    assert clamp_row(NOW, replace(host(1), next_since=NOW + HOUR)).next_since == NOW


def test_past_timestamps_are_unchanged() -> None:
    before = live()
    assert clamp_row(at(1), before) is before


def test_startup_times_out_despite_a_backward_clock_jump() -> None:
    waiting = Snapshot(job(Phase.LAUNCHING, generation=1), generation(planned_at=NOW + HOUR), (host(1), host(2)))
    seen = Seen({1: report(1, "starting"), 2: report(2, "starting")})
    offer = Offer((), "")
    first = decide(waiting, offer, seen, NOW, lambda: "")
    assert first.generation is not None
    assert first.generation.planned_at == NOW, "it is written, so that the wait has an end"
    limit = waiting.job.spec.limits.start
    assert first.requeue_time == at(limit)
    later = decide(Snapshot(first.job, first.generation, first.hosts), offer, seen, at(limit), lambda: "")
    assert later.job.phase is Phase.DRAINING


def test_quarantine_from_the_future_expires() -> None:
    (node,) = apply_cordons(
        [Node("a", "a", {})], [Cordon("a", "a", QUARANTINE, "slow", NOW + QUARANTINE_DURATION + HOUR)], NOW
    )
    assert not node.closed
