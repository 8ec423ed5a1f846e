"""Gradients of tied weights are summed in use order, wherever the uses are."""

from dataclasses import replace
from functools import reduce
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from tests.support.allocations import allocating_less_than
from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.group import Outgoing
from workers.collectives.tied import TiedWeight, sum_tied_gradients, sum_tied_weight
from workers.common.errors import PeerLost, WireError
from workers.common.wire.protocol import Layout
from workers.compute.transport.all_reduce import DirectStages
from workers.compute.transport.host import HostCommunicator
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups

SIZE = 25_003
USES = [np.random.default_rng(use).standard_normal(SIZE, np.float32) * np.float32(3**use) for use in range(4)]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr("workers.collectives.tied.CHUNK", 10_000)
    monkeypatch.setattr("workers.compute.transport.all_reduce.ROUND_ELEMENTS", 10_000)


def tie(stages):
    return TiedWeight("table", tuple((str(use), stage) for use, stage in enumerate(stages)))


def allocate(stages, stage, zeros=aligned_zeros, size=SIZE):
    layout = lay_out([(name, "gradient", (size,)) for name, holder in tie(stages).uses if holder == stage])
    flat = layout.empty(zeros)
    for slot in layout.slots:
        slot.cut(flat)[:SIZE] = USES[int(slot.name)]
    return {slot.name: slot for slot in layout.slots}, flat


def barrier(group):
    group.exchange(dict.fromkeys(group.links, Outgoing(b"")), dict.fromkeys(group.links, ()))


def sum_on_rank(rank, group, stages):
    groups = find_groups(rank.plan, rank.rank)
    zeros = group.memory.floats if group.memory else aligned_zeros
    slots, flat = allocate(stages, groups.pp_group.index(rank.rank), zeros)
    barrier(group)  # the first message enables shared memory
    links = group.links
    group.links = {peer: links[peer] for peer in links.keys() & {groups.before, groups.after}}  # all that a grid has
    sum_tied_gradients(group, groups, [tie(stages)], slots, flat)
    group.links = links
    barrier(group)
    return flat[:SIZE].tobytes()


def test_local_uses_need_no_group():
    slots, flat = allocate((0, 0, 0, 0), 0)
    sum_tied_gradients(None, None, [tie((0, 0, 0, 0))], slots, flat)
    assert flat[:SIZE].tobytes() == reduce(np.add, USES).tobytes() != reduce(np.add, USES[::-1]).tobytes()


@pytest.mark.parametrize("near", [0, 5])
@pytest.mark.parametrize("stages", [(0, 4), (1, 3), (2, 2, 2), (0, 2, 0, 2), (3, 0, 0, 1), (0, 4, 4, 4)])
def test_every_holder_gets_the_sum_in_use_order(stages, near):
    with members(5, near=near, layout=Layout(stages=5)) as ranks:
        found = together(ranks, lambda rank, group: sum_on_rank(rank, group, stages))
    total = reduce(np.add, USES[: len(stages)]).tobytes()
    assert found == [total if stage in stages else b"" for stage in range(5)]


@pytest.mark.parametrize("stages", [(2, 2, 2), (0, 2, 0, 2), (2, 0, 0, 1)])
def test_the_direct_transport_gives_the_same_sum_also_to_a_copy(stages):
    weight = replace(tie(stages), copies=(("copy", 3),))

    def act(rank, group):
        local = {name: USES[int(name)].copy() for name, stage in weight.uses if stage == rank.rank}
        if rank.rank == 3:
            local["copy"] = np.ones(SIZE, np.float32)
        sum_tied_weight(weight, local, DirectStages(HostCommunicator(group), range(4), rank.rank).move)
        barrier(group)
        return next(iter(local.values()), np.empty(0)).tobytes()

    with members(4, layout=Layout(stages=4)) as ranks:
        found = together(ranks, act)
    total = reduce(np.add, USES[: len(stages)]).tobytes()
    assert found == [total if stage in (*stages, 3) else b"" for stage in range(4)]


def test_a_degraded_replica_gets_the_same_sum():
    with members(5, near=5, layout=Layout(tensor=2, stages=2)) as ranks:
        plan = msgspec.structs.replace(ranks[0].plan, smaller=Layout())
        found = together(
            [replace(rank, plan=plan) for rank in ranks],
            lambda rank, group: sum_on_rank(rank, group, (0, 0, 0) if plan.is_smaller(rank.rank) else (0, 1, 1)),
        )
    assert found == [reduce(np.add, USES[:3]).tobytes()] * 5


def run_pipeline(stages, gradients, prepare=lambda group: None):
    def act(rank, group):
        barrier(group)
        prepare(group)
        sum_tied_gradients(group, find_groups(rank.plan, rank.rank), [tie(stages)], *gradients[rank.rank])

    with members(len(gradients), layout=Layout(stages=len(gradients))) as ranks:
        return together(ranks, act)


def test_a_relay_lost_midway_fails_both_holders():
    def fail_after_one_chunk(group):
        if group.rank == 1:
            group.confirm = Mock(side_effect=[None, MemoryError])

    found = run_pipeline((0, 2), [allocate((0, 2), stage) for stage in range(4)], fail_after_one_chunk)
    assert [type(each) for each in found[:3]] == [PeerLost, MemoryError, PeerLost]


def test_uses_of_different_sizes_are_refused():
    assert isinstance(run_pipeline((0, 1), [allocate((0, 1), 0), allocate((0, 1), 1, size=SIZE + 1)])[1], WireError)


def test_extra_memory_is_bounded_by_the_chunk_size():
    gradients = [allocate((0, 2), stage, size=500_000) for stage in range(4)]
    with allocating_less_than(gradients[0][1].nbytes / 2):
        assert run_pipeline((0, 2), gradients) == [None] * 4
