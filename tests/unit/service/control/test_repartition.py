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
from tests.support.builders import at, host, live, report, spec, with_feature
from tests.unit.service.control.test_regroup import again, running, turn
from workers.common.messages.reason import Reason
from workers.common.wire.features import Feature
from workers.common.wire.protocol import Layout as Told
from workers.common.wire.reports import Failure, RankReport, Standby

TWO = {"stages": 2}
MEASURED: dict[str, Any] = {"balance": "measured", "shards": 4, "steps": 1000, "ranks": {"initial": 2, "min": 2}}


def stages(first: float, second: float, share: float = 0.5, **changes: Any) -> dict[int, HostSeen]:
    """Build two pipeline ranks from their times per micro-batch and the first stage's share of the network."""
    found = dict[int, HostSeen]()
    for number, seconds, held in ((1, first, share), (2, second, 1 - share)):
        observed = report(number, shard_seconds=seconds, step_seconds=1.0, load=held, **changes)
        found[number] = with_feature(observed, Feature.STANDBY)
    return found


def job(speeds: str | None = None, **changes: Any) -> Job:
    made = spec(**MEASURED | {"layout": TWO | {"speeds": speeds}} | changes)
    return running(spec=made, steps_total=made.steps or 0)


def wanted(seen: dict[int, HostSeen], of: Job, seconds: float = 70) -> str | None:
    """Return the speeds of the proposed repartitioning, if there is one."""
    snapshot = Snapshot(of, live(), (host(1), host(2)), (), None, 1)
    draft = Draft(of, snapshot.generation, snapshot.hosts, Seen(seen), at(seconds), snapshot, [])
    found = propose_repartition(draft)
    return None if found is None else found.spec.layout.speeds


def test_slow_rank_gets_a_smaller_partition() -> None:
    assert wanted(stages(0.1, 0.3), job()) == "10-3"
    assert wanted(stages(0.1, 0.3, share=0.8), job()) == "10-1", "it is slower than that: it has less to compute"


def test_speed_based_partition_is_stable() -> None:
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
def test_unprofitable_repartition_is_skipped(seen: dict[int, HostSeen], of: Job, seconds: float) -> None:
    assert wanted(seen, of, seconds) is None


def ready(decision: Decision, **changes: Any) -> dict[int, HostSeen]:
    """Both hosts are training and have a ready standby for the new partitioning."""
    found = dict[int, HostSeen]()
    for number, observed in stages(0.1, 0.3).items():
        assert isinstance(observed, Reporting)
        cut = decision.hosts[number - 1].next_layout
        mesh_position = decision.hosts[number - 1].next_mesh_position
        assert cut.speeds == "10-3"
        assert mesh_position == decision.hosts[number - 1].mesh_position, (
            "the speeds are those of the ranks in these places"
        )
        values = {"state": "ready", "address": f"x:{number}", "numeric_class": {"device": "CPU"}}
        rank = RankReport(**values | changes)
        standby = Standby(Told(stages=2, speeds=(10, 3)), mesh_position or 0, rank)
        found[number] = Reporting(msgspec.structs.replace(observed.report, standby=standby))
    return found


def begun() -> Decision:
    """Run the reconciliation that assigns the standby ranks."""
    hosts = (host(1), replace(host(2), mesh_position=1))
    return turn(job(), live(), hosts, stages(0.1, 0.3), now=at(70))


def test_repartitioned_ranks_take_over_during_training() -> None:
    decision = again(begun(), ready(begun()), now=at(75))
    assert decision.next is not None
    assert decision.next.layout.speeds == "10-3"
    assert decision.next.why == Reason.of("recut", speeds="10-3")


def test_failed_repartition_costs_no_step_and_is_not_retried() -> None:
    broken = ready(begun(), state="failed", failure=Failure("storage", "no memory", "", 0))
    decision = again(begun(), broken, now=at(75))
    assert (decision.next, [item.next_layout for item in decision.hosts]) == (None, [None, None])
    later = again(decision, stages(0.1, 0.3), now=at(200))
    assert [item.next_layout for item in later.hosts] == [None, None]


def test_micro_batches_are_not_rebalanced_during_a_repartition() -> None:
    """Each new generation would discard the standbys and restart the stabilization window."""
    before = begun()
    snapshot = Snapshot(before.job, before.generation, before.hosts, (), None, 1)
    seen = Seen(stages(0.1, 0.3))
    assert propose_rebalance(Draft(before.job, before.generation, before.hosts, seen, at(80), snapshot, [])) is None
