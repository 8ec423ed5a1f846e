"""Degraded layouts when the capacity is below one full replica."""

from dataclasses import replace
from typing import Any

import pytest

from service.control.decide import decide
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.scheduling.degraded_layout import find_degraded_layout, shrink_layout
from service.control.state.job import GenerationState, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Seen
from tests.support.builders import at, failed, job, spec
from tests.support.messages import has_code
from tests.unit.service.control.scheduling.builders import fifo_claim
from tests.unit.service.control.test_layout_change import new
from workers.common.spec.model import Layout

BOTH: dict[str, Any] = {"tensor": 2, "stages": 2}


def waiting(least: int | None = 2, **changes: Any) -> Job:
    return job(spec=spec(layout=BOTH | {"min": least}, ranks={"initial": 4, "max": 4}), **changes)


def room(nodes: str) -> Offer:
    return Offer(tuple(nodes), "{cpu 1}")


def turn(state: Job | Decision, offer: Offer, seen: dict[int, HostSeen] | None = None) -> Decision:
    if isinstance(state, Job):
        snapshot = Snapshot(state, None, ())
    else:
        last = max(each.number for each in (state.generation, state.next) if each is not None)
        snapshot = Snapshot(state.job, state.generation, state.hosts, next=state.next, last=last)
    return decide(snapshot, offer, Seen(seen or {}), at(1), lambda: "ab" * 32)


@pytest.mark.parametrize(
    ("layout", "ranks", "cut"),
    [
        (BOTH, 3, {"stages": 3}),
        (BOTH, 2, {"tensor": 2}),
        (BOTH, 1, {}),
        ({"tensor": 4}, 3, {"tensor": 3}),
        ({"stages": 4}, 3, {"stages": 3}),
        ({"tensor": 4, "stages": 2}, 6, {"tensor": 3, "stages": 2}),
        (BOTH | {"optimizer": 2}, 7, BOTH),
        ({"tensor": 2, "optimizer": 3}, 5, {"tensor": 2, "optimizer": 2}),
    ],
)
def test_degraded_replica_uses_as_many_ranks_as_possible(
    layout: dict[str, int], ranks: int, cut: dict[str, int]
) -> None:
    assert shrink_layout(Layout(**layout), ranks) == Layout(**cut)


def test_job_starts_degraded_when_capacity_is_short() -> None:
    assert fifo_claim(Snapshot(waiting(), None, ()), at(1)).min_ranks == 2
    decision = turn(waiting(), room("abc"))
    assert decision.generation is not None
    assert (decision.job.phase, len(decision.hosts)) == (Phase.LAUNCHING, 3)
    assert decision.generation.layout.stages == 3
    assert has_code(decision.events[0].text, "cut_smaller", whole=4)


@pytest.mark.parametrize(
    "state", [waiting(None), waiting(desired_ranks=4), waiting(3)], ids=["not allowed", "pinned", "too few"]
)
def test_job_waits_if_a_degraded_replica_does_not_suffice(state: Job) -> None:
    decision = turn(state, room("ab"))
    assert (decision.job.phase, decision.job.full_spec) == (Phase.WAITING, None)


def test_unsupported_degraded_layout_is_retried_with_fewer_ranks() -> None:
    started = turn(waiting(), room("abc"))
    refused = turn(started, room(""), {number: failed(number, summary="it has two cells") for number in (1, 2, 3)})
    assert (refused.job.phase, refused.job.full_spec, refused.job.spec) == (Phase.DRAINING, None, waiting().spec)
    assert has_code(refused.job.reason, "cut_refused", ranks="3 ranks")
    ended = replace(refused, job=replace(refused.job, phase=Phase.WAITING), hosts=())
    assert len(turn(ended, room("abc")).hosts) == 2


def test_degraded_job_grows_to_a_full_replica_during_training() -> None:
    started = turn(waiting(), room("abc"))
    assert started.generation is not None
    trained = replace(
        started.generation, state=GenerationState.LIVE, seal=1, addresses=("x",) * 3, live_at=at(0), from_step=0
    )
    trains = replace(started, job=replace(started.job, phase=Phase.RUNNING), generation=trained)
    assert fifo_claim(Snapshot(trains.job, trained, trains.hosts), at(1)).requested_ranks == 4
    assert turn(trains, room(""), new(1, 2, 3)).hosts == trains.hosts
    grows = turn(trains, room("d"), new(1, 2, 3))
    assert [host.next_mesh_position for host in grows.hosts] == [0, 1, 2, 3]
    assert (grows.hosts[-1].is_ahead, grows.hosts[0].next_layout.tensor) == (True, 2)


def test_minimum_ranks_may_be_a_degraded_replica() -> None:
    ranks = {"initial": 4, "min": 2, "max": 4}
    assert spec(layout=BOTH | {"min": 2}, ranks=ranks).min_ranks == 4
    with pytest.raises(ValueError, match=r"layout\.min is 2, and ranks\.min is 4, so a degraded replica can never"):
        spec(layout=BOTH | {"min": 2}, ranks=ranks | {"min": 4})
    with pytest.raises(ValueError, match=r"layout\.min is 5, but a replica has only 4 ranks; lower it"):
        spec(layout=BOTH | {"min": 5}, ranks=ranks)


@pytest.mark.parametrize(("minimum", "expected"), [(2, Layout(tensor=2, min=2)), (3, None)])
def test_degraded_layout_respects_the_minimum_after_rounding(minimum, expected):
    state = job(spec=spec(layout={"tensor": 2, "optimizer": 2, "min": minimum}, ranks={"initial": 4, "max": 4}))
    assert find_degraded_layout(state, 3) == expected
