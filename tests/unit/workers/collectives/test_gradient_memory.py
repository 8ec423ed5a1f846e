"""Accumulation and the all-reduce touch the memory that the estimate predicts."""

import os

import pytest

from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.footprint import estimate_gradient_memory
from workers.collectives.reduce import create_all_reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.compute.engine.accumulation import GradientAccumulator, Pool
from workers.numerics.flat_buffer import lay_out
from workers.numerics.mesh import find_groups
from workers.numerics.records import pack_records
from workers.numerics.reduction import cover

LAYOUT = lay_out([("weight", "gradient", (1 << 18,))])
BYTES = 4 * LAYOUT.size


def allocated_bytes(memory):
    return sum(512 * os.fstat(segment.number).st_blocks for segment in memory._segments if segment.close.alive)


def run_step(pool, reduce, reduced, micro_batch_count, mine):
    sums = GradientAccumulator(pool, cover(micro_batch_count, *mine))
    reduce.begin((0, 0), micro_batch_count, reduced, sums)
    for micro_batch in range(*mine):
        sums.push(micro_batch, "weight", 1.0 + micro_batch)
    records = pack_records(MicroBatchRecord(micro_batch, 1, 0.0, 1.0, b"", {}) for micro_batch in range(*mine))
    header = Header(0, 0, 1, False, b"", records)
    reduce.finish(reduce.collect(header, micro_batch_count, sums.finish()), reduced)
    pool.release(list(sums.sums.values()))
    reduce.gather_headers(header)
    assert (reduced == (micro_batch_count + 1) / 2).all()


@pytest.mark.parametrize(
    ("count", "micro_batch_count", "overlaps", "copies"),
    [(1, 2, True, 1), (1, 8, False, 3), (2, 4, False, 1.5), (2, 4, True, 1.125), (2, 6, True, 2.125)],
)
def test_gradient_memory_matches_the_estimate_and_can_be_freed(count, micro_batch_count, overlaps, copies, monkeypatch):
    for module in ("buckets", "footprint"):
        monkeypatch.setattr(f"workers.collectives.{module}.BUCKET", LAYOUT.size // 4)

    def act(rank, group):
        groups = find_groups(rank.plan, rank.rank)
        zeros = group.memory.floats
        pool = Pool(LAYOUT, lambda: LAYOUT.empty(zeros), reduced := LAYOUT.empty(zeros))
        reduce = create_all_reduce(rank.plan, group, groups, LAYOUT, zeros, overlaps=overlaps)
        for _ in range(2):
            run_step(pool, reduce, reduced, micro_batch_count, groups.micro_batches)
        used = allocated_bytes(group.memory)
        pool.free_memory()
        run_step(pool, reduce, reduced, micro_batch_count, groups.micro_batches)
        del reduce
        pool.free_memory()
        estimate = estimate_gradient_memory(BYTES, groups.ranges, rank.rank, overlaps=overlaps)
        return used / BYTES, estimate.owned / BYTES, allocated_bytes(group.memory) / BYTES

    with members(count, micro_batch_count, near=count) as ranks:
        assert together(ranks, act) == [pytest.approx((copies, copies, 0), abs=0.03)] * count
