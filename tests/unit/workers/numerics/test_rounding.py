"""Gradient compression to bfloat16: rounding, transfer between nodes and reproducible sums."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.workers.collectives.test_collectives import Rank, members, together
from workers.collectives.buffers import GradientCodec
from workers.collectives.group import Group
from workers.collectives.reduce import create_all_reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.numerics.flat_buffer import Floats, aligned_zeros, lay_out, merge
from workers.numerics.mesh import find_groups
from workers.numerics.records import pack_records
from workers.numerics.reduction import Subtree, combine, cover
from workers.numerics.rounding import pack_bf16, round_to_bf16, unpack_bf16

MICRO_BATCHES = 6
LAYOUT = lay_out([("w", "rounded", (400,)), ("m", "mean", (5,)), ("x", "max", (2, 2))])


@given(st.floats(width=32, allow_nan=False, min_value=-(2.0**127), max_value=2.0**127))
def test_values_round_to_the_nearest_bf16(value: float) -> None:
    given_value = np.array([value], np.float32)
    found = given_value.copy()
    round_to_bf16(found)
    bits = int(given_value.view(np.uint32)[0])
    near = np.array([bits & 0xFFFF0000, (bits & 0xFFFF0000) + 0x10000], np.uint32).view(np.float32).astype(np.float64)
    assert abs(float(found[0]) - value) == np.abs(near - value).min()
    assert pack_bf16(found).nbytes * 2 == found.nbytes
    back = np.empty_like(found)
    unpack_bf16(pack_bf16(found), back)
    assert back.tobytes() == found.tobytes()


def test_ties_round_to_even_and_non_finite_values_are_kept() -> None:
    values = np.array([1 + 2**-8, 1 + 3 * 2**-8, np.inf, -np.inf, np.nan], np.float32)
    round_to_bf16(values)
    np.testing.assert_array_equal(values, np.array([1, 1 + 2**-6, np.inf, -np.inf, np.nan], np.float32))


def leaf(micro_batch: int) -> Floats:
    flat = LAYOUT.empty()
    flat[:] = np.random.default_rng(micro_batch).standard_normal(LAYOUT.size)
    round_to_bf16(flat[: LAYOUT.sections[0].end])
    return flat


def sums_of(begin: int, end: int) -> dict[Subtree, Floats]:
    """Return a rank's partial sums over its own micro-batches."""

    def add(left: Floats, right: Floats) -> Floats:
        total = left.copy()
        for section in LAYOUT.sections:
            merge(section.kind, total[section.begin : section.end], right[section.begin : section.end])
        return total

    return {
        (low, high): combine(high - low, {(s - low, s - low + 1): leaf(s) for s in range(low, high)}, add)
        for low, high in cover(MICRO_BATCHES, begin, end)
    }


def reduced(count: int, nodes: int, *, is_grid: bool = False) -> bytes:
    """Run an all-reduce across the given number of nodes, and check that all ranks hold the same bytes."""

    def act(rank: Rank, group: Group) -> bytes:
        place = find_groups(rank.plan, rank.rank)
        result = LAYOUT.empty()
        tree = create_all_reduce(rank.plan, group, place, LAYOUT, aligned_zeros)
        records = pack_records(
            MicroBatchRecord(micro_batch, 3, 0.5, 3.0, b"", {}) for micro_batch in range(*place.micro_batches)
        )
        totals = tree.collect(Header(0, 0, 1, False, b"", records), MICRO_BATCHES, sums_of(*place.micro_batches))
        tree.finish(totals, result)
        return result.tobytes()

    with members(count, MICRO_BATCHES, nodes=nodes, is_grid=is_grid) as ranks:
        [result] = set(together(ranks, act))
    assert isinstance(result, bytes), result
    return result


@pytest.mark.parametrize("is_grid", [False, True])
def test_rounded_sums_are_independent_of_the_rank_count(is_grid: bool) -> None:
    alone = reduced(1, 1)
    found = {reduced(count, nodes, is_grid=is_grid) for count in (2, 3, 5) for nodes in (1, 2, count)}
    assert found == {alone}


def test_compression_halves_inter_node_bytes() -> None:
    packing = GradientCodec(LAYOUT, far={1})
    flat = leaf(0)
    assert len(packing.sent(1, flat, 0)) < 0.55 * len(packing.sent(2, flat, 0))
