"""All-reduce across differently partitioned replicas is bitwise reproducible."""

from collections.abc import Mapping
from dataclasses import replace

import msgspec
import numpy as np
import pytest

from tests.support.messages import pattern
from tests.unit.workers.collectives.test_collectives import LAYOUT, Rank, members, reduce_with, sums_of, together
from workers.collectives.group import Group
from workers.collectives.reduce import create_all_reduce
from workers.common.errors import DivergenceError
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Layout, Plan
from workers.numerics.digests import GradientHasher
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups, list_dp_replicas
from workers.numerics.records import pack_records
from workers.numerics.routes import plan_routes
from workers.numerics.sampling import split_evenly

COPY = (0, 0, 1, 1, 2)
"""The model copy of each rank: two copies of two ranks, and a degraded one."""
BOTH = {"m", "s", "x"}
HELD = ({"w"} | BOTH, {"v"} | BOTH, {"w"} | BOTH, {"v"} | BOTH, {"w", "v"} | BOTH)


def mixed(plan: Plan) -> Plan:
    shares = split_evenly(5, 3)
    dealt = tuple(
        msgspec.structs.replace(member, begin=shares[copy][0], end=shares[copy][1])
        for member, copy in zip(plan.members, COPY, strict=True)
    )
    return msgspec.structs.replace(plan, members=dealt, layout=Layout(tensor=2), smaller=Layout())


@pytest.mark.parametrize("occupied", [1, 3, 5])
@pytest.mark.parametrize("near", [0, 3, 5])
def test_sum_is_independent_of_the_replica_partitions(occupied: int, near: int) -> None:
    def act(rank: Rank, group: Group) -> Mapping[str, bytes]:
        plan = mixed(rank.plan)
        mine = lay_out([(slot.name, slot.kind, slot.shape) for slot in LAYOUT.slots if slot.name in HELD[rank.rank]])
        zeros = aligned_zeros if group.memory is None else group.memory.floats
        begin, end = (place := find_groups(plan, rank.rank)).micro_batches
        tree = create_all_reduce(plan, group, place, mine, zeros)
        records = pack_records(
            MicroBatchRecord(micro_batch, 3 + micro_batch, 0.5, 2.0, b"", {})
            for micro_batch in range(begin, min(end, occupied))
        )
        header = Header(0, 0, 1, False, b"", records if place.reports_loss else ())
        result = mine.empty()
        for _ in range(2):  # a peer's first message shows whether it uses shared memory
            sums = {node: mine.empty(zeros) for node in sums_of(occupied, begin, end)}
            for node, flat in sums_of(occupied, begin, end).items():
                for slot in mine.slots:
                    whole = next(other for other in LAYOUT.slots if other.name == slot.name)
                    slot.cut(sums[node])[:] = whole.cut(flat)
            result = next(iter(sums.values()), result)  # in place, as in training
            hasher = GradientHasher(result, {slot.name: slot for slot in mine.gradients})
            tree.finish(replace(tree.collect(header, occupied, sums), hasher=hasher), result)
            # A peer's digest of the same offset may belong to another tensor.
            assert all(stats == hasher.measure_chunk(offset) for offset, stats in hasher.known.items())
        tree.gather_headers(header)  # all peers have read the shared buffers
        return {slot.name: slot.cut(result).tobytes() for slot in mine.slots}

    with members(5, near=near, layout=Layout(tensor=2)) as ranks:
        found = together(ranks, act)
    alone = np.frombuffer(reduce_with(1, occupied), np.float32)
    wanted = {slot.name: slot.cut(alone).tobytes() for slot in LAYOUT.slots}
    assert found == [{name: wanted[name] for name in wanted if name in held} for held in HELD]


def test_reduction_work_is_balanced_and_missing_values_are_reported() -> None:
    copies = (range(2), range(2, 3))
    ways = plan_routes(({"a": 8, "b": 1}, {"c": 8, "b": 1}, {"a": 8, "b": 1, "c": 8}), copies)
    assert [ways[name].reducer for name in "abc"] == [0, 2, 1]
    assert (ways["b"].senders, ways["b"].holders) == ((0,), (0, 1, 2))
    with pytest.raises(DivergenceError, match=pattern("refused_lacking", name="c")):
        plan_routes(({"a": 1}, {}, {"a": 1, "c": 1}), copies)


def test_degraded_replica_has_its_own_mesh_positions() -> None:
    with members(5, layout=Layout(tensor=2)) as ranks:
        plan = mixed(ranks[0].plan)
    assert list_dp_replicas(plan) == (range(2), range(2, 4), range(4, 5))
    first = find_groups(plan, 2)
    last = find_groups(plan, 4)
    assert (first.dp_group, first.state_peers, first.tp_group) == ((0, 2), (0, 2), (2, 3))
    assert (last.dp_group, last.state_peers, last.tp_group, last.after, last.reports_loss) == (
        (4,),
        (4,),
        (4,),
        4,
        True,
    )
