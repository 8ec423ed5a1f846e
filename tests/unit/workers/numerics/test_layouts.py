"""Stage partitioning, mesh neighbors and pipeline schedules."""

from functools import cache
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from workers.common.wire.protocol import Layout, Member, Plan
from workers.numerics.mesh import find_groups
from workers.numerics.schedules import VIRTUAL_STAGES, Backward, Forward, Pass, Schedule, schedule_passes
from workers.numerics.stage_partition import LAST_STAGE_COST, compute_stage_loads, partition_stages


def plan(replicas: int, layout: Layout) -> Plan:
    members = tuple(
        Member(rank, rank, "", rank // layout.ranks, rank // layout.ranks + 1)
        for rank in range(replicas * layout.ranks)
    )
    return Plan("job", 1, 1, members, "", None, layout=layout)


def test_mesh_groups_of_a_two_by_two_by_two_layout() -> None:
    place = find_groups(plan(2, Layout(tensor=2, stages=2)), 5)
    assert place.dp_group == (1, 5)
    assert place.tp_group == (4, 5)
    assert place.after == 7
    assert place.micro_batches == (1, 2)
    assert not place.reports_loss
    assert find_groups(plan(2, Layout(tensor=2, stages=2)), 6).reports_loss


def test_default_layout_is_one_data_parallel_group() -> None:
    place = find_groups(plan(3, Layout()), 1)
    assert (place.dp_group, place.tp_group, place.reports_loss) == ((0, 1, 2), (1,), True)


@given(st.integers(1, 5), st.integers(0, 4), st.integers(0, 9), st.sampled_from(["1f1b", "gpipe"]))
def test_each_micro_batch_runs_forward_once_then_backward_in_order(
    stages: int, stage: int, micro_batch_count: int, schedule: Schedule
) -> None:
    stage = min(stage, stages - 1)
    found = schedule_passes(schedule, stages, stage, range(micro_batch_count))
    assert [each.micro_batch for each in found if isinstance(each, Forward)] == list(range(micro_batch_count))
    assert [each.micro_batch for each in found if isinstance(each, Backward)] == list(range(micro_batch_count))
    assert all(
        found.index(Forward(micro_batch)) < found.index(Backward(micro_batch))
        for micro_batch in range(micro_batch_count)
    )


@given(st.integers(2, 12), st.integers(0, 40))
def test_interleaved_schedule_never_deadlocks(stages: int, micro_batch_count: int) -> None:
    orders = [list(schedule_passes("interleaved", stages, stage, range(micro_batch_count))) for stage in range(stages)]
    last = stages * VIRTUAL_STAGES - 1
    done = set[tuple[type[Pass], int, int]]()
    while any(orders):
        ready = [stage for stage, order in enumerate(orders) if order and _needs(order[0], stage, stages, last) <= done]
        assert ready, "all wait"
        for stage in ready:
            each = orders[stage].pop(0)
            done.add((type(each), each.run * stages + stage, each.micro_batch))
    assert len(done) == 2 * micro_batch_count * (last + 1)


def _needs(each: Pass, stage: int, stages: int, last: int) -> set[tuple[type[Pass], int, int]]:
    """Return a task's dependency as (kind, stage, micro-batch)."""
    place = each.run * stages + stage
    if isinstance(each, Forward):
        return {(Forward, place - 1, each.micro_batch)} if place else set()
    return {(Forward, place, each.micro_batch)} | ({(Backward, place + 1, each.micro_batch)} if place < last else set())


def test_1f1b_keeps_two_micro_batches_per_later_stage() -> None:
    kept = 0
    most = 0
    for each in schedule_passes("1f1b", 4, 1, range(16)):
        kept += 1 if isinstance(each, Forward) else -1
        most = max(most, kept)
    assert most == 5, "and the one that it computes"


def seconds(stages: int, micro_batch_count: int, travel: float) -> float:
    """Return a pipeline's total time, with 1 s per forward pass, 2 s per backward pass and a transfer latency."""
    orders = [schedule_passes("1f1b", stages, stage, range(micro_batch_count)) for stage in range(stages)]

    @cache
    def end(stage: int, each: Pass) -> float:
        place = orders[stage].index(each)
        is_back = isinstance(each, Backward)
        begin = end(stage, orders[stage][place - 1]) if place else 0.0
        near = stage + 1 if is_back else stage - 1
        if 0 <= near < stages:
            begin = max(begin, end(near, each) + travel)
        if stage == stages - 1:  # the last stage fuses its forward and backward passes
            return begin + (3 if is_back else 0)
        return begin + (2 if is_back else 1)

    return max(end(stage, order[-1]) for stage, order in enumerate(orders))


@pytest.mark.parametrize("stages", [2, 4])
def test_transfer_latency_counts_only_during_fill_and_drain(stages: int) -> None:
    at_once = seconds(stages, 16, 0.0)
    assert at_once == 3 * (16 + stages - 1), "as theory says"
    assert seconds(stages, 16, 0.15) - at_once <= 2 * stages * 0.15 + 1e-9


@given(st.lists(st.floats(0.01, 10), min_size=2, max_size=8), st.integers(2, 4))
def test_partition_minimizes_the_slowest_stage(seconds: list[float], stages: int) -> None:
    found = partition_stages(seconds, [True] * len(seconds), [1.0] * stages)
    if len(seconds) < stages:
        assert found is None
        return
    assert found is not None

    def slowest(borders: tuple[int, ...]) -> float:
        costs = [sum(seconds[begin:end]) for begin, end in pairwise(borders)]
        return max(*costs[:-1], costs[-1] * LAST_STAGE_COST)

    chosen = slowest((0, *(end for _, end in found)))
    others = [(0, *inner, len(seconds)) for inner in _choices(len(seconds), stages - 1)]
    assert chosen == pytest.approx(min(slowest(borders) for borders in others))


def _choices(cells: int, count: int, begin: int = 1) -> list[tuple[int, ...]]:
    if count == 0:
        return [()]
    return [(at, *rest) for at in range(begin, cells) for rest in _choices(cells, count - 1, at + 1)]


def test_a_fast_stage_gets_more_cells() -> None:
    assert partition_stages([1.0] * 8, [True] * 8, [3.0, 1.0]) == ((0, 6), (6, 8))
    assert compute_stage_loads([1.0] * 8, ((0, 6), (6, 8))) == pytest.approx((6 / 7.4, 1.4 / 7.4))


def test_every_stage_needs_weights() -> None:
    assert partition_stages([1, 1, 1], [True, False, False], [1, 1]) is None
    assert partition_stages([1, 1, 9], [True, True, False], [1, 1]) == ((0, 1), (1, 3))
