"""Pipeline transfers and tensor-parallel all-reduce, over shared memory and between nodes."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.unit.workers.collectives.test_collectives import Rank, members, together
from workers.collectives.group import Group
from workers.collectives.pipe import MAX_UNREAD, StageChannel
from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import PeerLost
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Layout
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.reduction import combine, cover

NEAR = [pytest.param(2, id="shared memory"), pytest.param(0, id="between nodes")]
PARTS = [np.random.default_rng(part).standard_normal((3, 40)).astype(np.float32) for part in range(4)]


def zeros_of(rank: Rank) -> Any:
    return aligned_zeros if rank.listener.memory is None else rank.listener.memory.floats


@pytest.mark.parametrize("near", NEAR)
def test_stage_outputs_arrive_in_any_receive_order(near: int, tmp_path: Path) -> None:
    count = 2 * MAX_UNREAD
    given = [np.full((2, 5), micro_batch, np.float32) for micro_batch in range(count)]

    def act(rank: Rank, group: Group) -> list[float]:
        pipe = StageChannel(zeros_of(rank))
        pipe.enter(group, 1 - group.rank, 1 - group.rank, ActivityPage(tmp_path / str(group.rank)))
        if group.rank == 0:
            for micro_batch, array in enumerate(given):
                pipe.send(1, ("input", 1, micro_batch), array)
            pipe.drain()
            return []
        return [float(pipe.receive(0, ("input", 1, micro_batch))[0, 0]) for micro_batch in reversed(range(count))]

    with members(2, near=near, layout=Layout(stages=2)) as ranks:
        assert together(ranks, act) == [[], [float(micro_batch) for micro_batch in reversed(range(count))]]


def test_fp16_activations_are_sent_as_fp16_and_restored_to_fp32(tmp_path: Path) -> None:
    def act(rank: Rank, group: Group) -> Any:
        pipe = StageChannel(zeros_of(rank), np.float16)
        pipe.enter(group, 1 - group.rank, 1 - group.rank, ActivityPage(tmp_path / str(group.rank)))
        if group.rank == 0:
            pipe.send(1, ("gradient", 0, 0), PARTS[0])
            pipe.drain()
            return None
        return pipe.receive(0, ("gradient", 0, 0))

    with members(2, layout=Layout(stages=2)) as ranks:
        _, came = together(ranks, act)
    assert came.dtype == np.float32
    assert np.array_equal(came, PARTS[0].astype(np.float16).astype(np.float32))


@pytest.mark.parametrize("near", NEAR)
@pytest.mark.parametrize("speeds", [(), (1, 5, 2)])
def test_partitions_are_summed_along_the_tree_on_any_rank_count(
    near: int, speeds: tuple[int, ...], tmp_path: Path
) -> None:
    def act(rank: Rank, group: Group) -> Any:
        row = TensorParallelGroup(group.size, group.rank, zeros_of(rank), speeds[: group.size])
        row.enter(group, range(group.size), ActivityPage(tmp_path / str(group.rank)))
        mine = [sum(PARTS[slice(*node)]) for node in cover(len(PARTS), *row.parts(len(PARTS)))]
        return row.add(0, len(PARTS), *mine)

    whole = combine(4, {(part, part + 1): value for part, value in enumerate(PARTS)}, np.add)
    for size in (2, 3):
        with members(size, near=min(near, size), layout=Layout(tensor=size)) as ranks:
            assert all(np.array_equal(found, whole) for found in together(ranks, act))


def test_fast_rank_holds_more_partitions() -> None:
    rows = [TensorParallelGroup(2, place, speeds=(1, 3)) for place in (0, 1)]
    assert [row.parts(8) for row in rows] == [(0, 2), (2, 8)]
    assert [row.load for row in rows] == [0.25, 0.75]


def test_steps_do_not_grow_the_tracked_memory() -> None:
    """A leak per sum and micro-batch would grow for as long as the job trains."""
    row = TensorParallelGroup(2, 0)
    assert (row.parts(3), row.parts(4)) == ((0, 2), (0, 2))
    held = row.load
    for _ in range(100):
        row.add(0, 3, PARTS[0])
    assert row.load == held


def test_lost_rank_aborts_the_step_but_not_the_graph(tmp_path: Path) -> None:
    """An exception inside a graph would prevent the process from running any further graph."""

    def act(rank: Rank, group: Group) -> Any:
        if group.rank == 1:
            return None
        row = TensorParallelGroup(2, 0)
        row.enter(group, (0, 1), ActivityPage(tmp_path / "0"))
        assert not row.add(0, 2, PARTS[0]).any(), "the rest of the graph computes with zeros"
        with pytest.raises(PeerLost):
            row.raise_deferred()
        return "dropped"

    with members(2, layout=Layout(tensor=2)) as ranks:
        assert together(ranks, act)[0] == "dropped"


@pytest.mark.parametrize("other", [(8, [64]), (7, [64, 4])], ids=["number", "sizes"])
def test_a_direct_all_reduce_starts_only_if_all_ranks_are_at_the_same_one(other, tmp_path: Path) -> None:
    started = []

    def act(rank: Rank, group: Group) -> None:
        row = TensorParallelGroup(3, group.rank)
        row.enter(group, range(3), ActivityPage(tmp_path / str(group.rank)))
        for number, sizes in (6, [4]), other if group.rank == 2 else (7, [64]):
            with row.exchanging(number, sizes):
                started.append(number)

    with members(3, layout=Layout(tensor=3)) as ranks:
        errors = together(ranks, act)
    assert [kind_of(Reason.from_error(error)) for error in errors] == ["sum_order_mismatch"] * 3
    assert started == [6] * 3
