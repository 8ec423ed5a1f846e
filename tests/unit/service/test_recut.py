"""Repartitioning of a model by measured rank speed."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from service.control.lifecycle.draft import Decision, Draft
from service.control.policies.balance import propose_rebalance
from service.control.policies.repartition import propose_repartition
from service.control.state.job import Job, Snapshot
from service.control.state.observation import HostSeen, Reporting, Seen
from tests.builders import at, host, live, report, spec
from tests.unit.service.test_regroup import again, running, turn
from workers.messages.reason import Reason
from workers.wire.protocol import Layout as Told
from workers.wire.reports import Failure, RankReport, Standby

TWO = {"stages": 2}
MEASURED: dict[str, Any] = {"balance": "measured", "shards": 4, "steps": 1000, "ranks": {"initial": 2, "min": 2}}


def stages(first: float, second: float, share: float = 0.5, **changes: Any) -> dict[int, HostSeen]:
    """Two ranks with a stage each: how long a shard takes them, and how much of the network the first one computes."""
    found = dict[int, HostSeen]()
    for number, seconds, held in ((1, first, share), (2, second, 1 - share)):
        sight = report(number, shard_seconds=seconds, step_seconds=1.0, load=held, **changes)
        found[number] = Reporting(msgspec.structs.replace(sight.report, can_prepare=True))
    return found


def job(speeds: str | None = None, **changes: Any) -> Job:
    made = spec(**MEASURED | {"layout": TWO | {"speeds": speeds}} | changes)
    return running(spec=made, steps_total=made.steps or 0)


def wanted(seen: dict[int, HostSeen], of: Job, seconds: float = 70) -> str | None:
    """The speeds by which the network is to be cut, if it is to be cut anew."""
    snapshot = Snapshot(of, live(), (host(1), host(2)), (), None, 1)
    draft = Draft(of, snapshot.generation, snapshot.hosts, Seen(seen), at(seconds), snapshot, [])
    found = propose_repartition(draft)
    return None if found is None else found.spec.layout.speeds


def test_a_slow_rank_is_to_hold_less() -> None:
    assert wanted(stages(0.1, 0.3), job()) == "10-3"
    assert wanted(stages(0.1, 0.3, share=0.8), job()) == "10-1", "it is slower than that: it has less to compute"


def test_a_network_that_is_cut_by_speed_stays_so() -> None:
    assert wanted(stages(0.15, 0.15, share=0.75), job("10-3")) is None
    assert wanted(stages(0.1, 0.2, share=0.6), job("10-3")) is None, "cells are no finer"
    assert wanted(stages(0.3, 0.1, share=0.75), job("10-3")) == "10-10", "the slow one has recovered"


@pytest.mark.parametrize(
    ("seen", "of", "seconds"),
    [
        (stages(0.1, 0.11), job(), 70),
        (stages(0.1, 0.3), job(balance="even"), 70),
        (stages(0.1, 0.0), job(), 70),
        (stages(0.1, 0.3), job(), 59),
        (stages(0.1, 0.3), job(steps=5), 70),
    ],
    ids=["alike", "not asked for", "not measured", "too soon", "nearly done"],
)
def test_it_is_not_cut_anew_where_that_does_not_pay(seen: dict[int, HostSeen], of: Job, seconds: float) -> None:
    assert wanted(seen, of, seconds) is None


def ready(decision: Decision, **changes: Any) -> dict[int, HostSeen]:
    """Both hosts have a rank for the new cut beside their own, which train on."""
    found = dict[int, HostSeen]()
    for number, sight in stages(0.1, 0.3).items():
        assert isinstance(sight, Reporting)
        cut, seat = decision.hosts[number - 1].next_layout, decision.hosts[number - 1].next_seat
        assert cut.speeds == "10-3"
        assert seat == decision.hosts[number - 1].seat, "the speeds are those of the ranks in these places"
        values = {"state": "ready", "address": f"x:{number}", "numeric_class": {"device": "CPU"}}
        rank = RankReport(**values | changes)
        standby = Standby(Told(stages=2, speeds=(10, 3)), seat or 0, rank)
        found[number] = Reporting(msgspec.structs.replace(sight.report, standby=standby))
    return found


def begun() -> Decision:
    """The turn in which the hosts are told to prepare other ranks."""
    hosts = (host(1), replace(host(2), seat=1))
    return turn(job(), live(), hosts, stages(0.1, 0.3), now=at(70))


def test_ranks_for_the_new_cut_take_over_while_the_job_trains() -> None:
    decision = again(begun(), ready(begun()), now=at(75))
    assert decision.next is not None
    assert decision.next.layout.speeds == "10-3"
    assert decision.next.why == Reason.of("recut", speeds="10-3")


def test_a_cut_that_does_not_start_costs_no_step_and_is_not_tried_again() -> None:
    broken = ready(begun(), state="failed", failure=Failure("storage", "no memory", "", 0))
    decision = again(begun(), broken, now=at(75))
    assert (decision.next, [item.next_layout for item in decision.hosts]) == (None, [None, None])
    later = again(decision, stages(0.1, 0.3), now=at(200))
    assert [item.next_layout for item in later.hosts] == [None, None]


def test_shards_stay_while_ranks_for_the_new_cut_get_ready() -> None:
    """Each new generation would drop them, and then wait anew before it looks at speeds."""
    before = begun()
    snapshot = Snapshot(before.job, before.generation, before.hosts, (), None, 1)
    seen = Seen(stages(0.1, 0.3))
    assert propose_rebalance(Draft(before.job, before.generation, before.hosts, seen, at(80), snapshot, [])) is None
