"""Assignment of active and hot standby replicas."""

from dataclasses import replace
from typing import Any

import pytest
from pydantic import ValidationError

from service.control.decide import decide
from service.control.effects import plan_of
from service.control.policies.balance import assign_evenly, assign_micro_batches
from service.control.policies.scaling import Timings, predict_step_time
from service.control.scheduling.claims import Offer
from service.control.state.job import Host, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Seen
from tests.support.builders import at, capacity, job, killed, live, report, spec
from tests.unit.service.control.scheduling.builders import fifo_claim, offers_for
from workers.common.spec.model import JobSpec

PAIRS: dict[str, Any] = {"redundancy": 1, "layout": {"tensor": 2}, "ranks": {"initial": 4, "min": 2}}
FOUR = tuple(Host(number, 1, node, mesh_position=(number - 1) % 2) for number, node in enumerate("aabb", 1))


def doubled(**changes: Any) -> JobSpec:
    return spec(redundancy=1, **changes)


def running(made: JobSpec) -> Job:
    return job(
        Phase.RUNNING,
        generation=1,
        next_host=5,
        step=7,
        spec=made,
        probe={"result of seat 0": "p"},
        numeric_class={"device": "CPU"},
    )


@pytest.mark.parametrize(
    ("layout", "ranks", "shares"),
    [
        ({}, 1, ()),
        ({}, 2, (4, 0)),
        ({}, 3, (2, 2, 0)),
        ({"tensor": 2}, 2, ()),
        ({"tensor": 2}, 4, (4, 0)),
        ({"optimizer": 2}, 4, (2, 2, 0, 0)),
        ({"stages": 2}, 6, (2, 2, 0)),
    ],
)
def test_half_of_the_replicas_compute_all_micro_batches(
    layout: dict[str, int], ranks: int, shares: tuple[int, ...]
) -> None:
    made = doubled(layout=layout, ranks={"initial": 8})
    assert assign_evenly(made, ranks) == shares


def test_only_ranks_that_compute_are_measured() -> None:
    made = doubled(balance="measured", shards=8)
    assert assign_micro_batches(made, [1] * 4, [0.1, 0.3, 0.0, 0.0]) == (6, 2, 0, 0)
    assert assign_evenly(made, 4) == (4, 4, 0, 0)


def test_hot_standby_starts_on_another_node_without_micro_batches() -> None:
    state = job(spec=spec(**PAIRS))
    offer = offers_for([fifo_claim(Snapshot(state, None, ()), at(0))], capacity(a=4, b=2))["j1"]
    decision = decide(Snapshot(state, None, ()), offer, Seen({}), at(0), lambda: "ab" * 32)
    assert [(item.node, item.mesh_position) for item in decision.hosts] == [("a", 0), ("a", 1), ("b", 0), ("b", 1)]
    assert decision.generation is not None
    assert decision.generation.shares == (4, 0)


def test_redundant_ranks_use_two_nodes_if_capacity_allows() -> None:
    found = fifo_claim(Snapshot(job(spec=doubled()), None, ()), at(0))
    assert offers_for([found], capacity(a=4, b=1))["j1"].nodes == ("a", "b")
    assert offers_for([found], capacity(a=4))["j1"].nodes == ("a", "a"), "better there than nowhere"


def test_joining_rank_avoids_the_node_with_the_full_state() -> None:
    state = running(doubled())
    hosts = (Host(1, 1, "a"),)
    found = fifo_claim(Snapshot(state, live(hosts=(1,)), hosts), at(9))
    assert offers_for([found], capacity(a=4, b=1))["j1"].nodes[0] == "b"


def test_hot_standby_takes_over_immediately() -> None:
    current = live(hosts=(1, 2, 3, 4), shares=(4, 0))
    seen: dict[int, HostSeen] = {number: report(number) for number in (1, 3, 4)} | {2: killed(2, applied=7)}
    snapshot = Snapshot(running(spec(**PAIRS)), current, FOUR, last=1)
    assert [(each.begin, each.end) for each in plan_of(snapshot, current, 1).members] == [
        (0, 4),
        (0, 4),
        (4, 4),
        (4, 4),
    ]
    decision = decide(snapshot, Offer((), ""), Seen(seen), at(1), lambda: "ab" * 32)
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.shares, decision.next.is_in_place) == ((1, 4), (), True)


def test_hot_standby_adds_no_throughput() -> None:
    state = running(doubled(shards=8, ranks={"initial": 2, "max": 8}))
    measured = Timings(step=8.0, micro_batch=1.0, stall=0.1, start=1.0, step_by_ranks={})
    assert [predict_step_time(state, 2, ranks, measured) for ranks in (2, 3, 4, 5)] == [8.0, 4.0, 4.0, 3.0]


def test_micro_batches_go_to_active_ranks() -> None:
    assert spec(**PAIRS, shards=None).micro_batch_count == 2
    assert doubled(shards=2).micro_batch_count == 2, "two of at most four ranks compute"
    with pytest.raises(ValidationError, match=r"1 micro-batch, fewer than ranks\.max 4"):
        doubled(shards=1)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"ranks": {"initial": 1}}, "ranks.initial 1 gives only one replica: .*; raise ranks.initial to 2"),
        ({"layout": {"tensor": 2}}, "ranks.initial 2 gives only one replica: .*; raise ranks.initial to 4"),
        ({"redundancy": 2}, "less than or equal to 1"),
    ],
)
def test_redundancy_requires_a_second_replica(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        spec(**{"redundancy": 1} | changes)


@pytest.mark.parametrize(
    ("changes", "members", "leaving"),
    [
        ({"desired_leaving": (2, 4)}, (1, 2), (4,)),
        ({"desired_leaving": (1, 2)}, (3, 4), (1, 2)),
        ({"desired_ranks": 2}, (1, 2), (3, 4)),
    ],
    ids=["both holders of a part", "a replica", "fewer ranks"],
)
def test_each_partition_keeps_a_holder(
    changes: dict[str, Any], members: tuple[int, ...], leaving: tuple[int, ...]
) -> None:
    """In the first case, the third rank's replica is incomplete, and it waits for a replacement."""
    seen: dict[int, HostSeen] = {number: report(number) for number in (1, 2, 3, 4)}
    snapshot = Snapshot(replace(running(spec(**PAIRS)), **changes), live(hosts=(1, 2, 3, 4), shares=(4, 0)), FOUR)
    marked = decide(snapshot, Offer(("c", "c"), ""), Seen(seen), at(1), lambda: "ab" * 32)
    again = replace(snapshot, job=marked.job, hosts=marked.hosts)
    after = marked.next or decide(again, Offer(("c", "c"), ""), Seen(seen), at(1), lambda: "ab" * 32).next
    assert after is not None
    assert (after.hosts, after.leaving, after.is_closing) == (members, leaving, False)
