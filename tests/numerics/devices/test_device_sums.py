"""The all-reduce of device memory, on the emulator. One process runs all ranks in lockstep."""

from collections import defaultdict, deque
from dataclasses import dataclass, field
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest

from tests.cann.traces import record
from workers.compute.device.arrays import select_transfer_mode, to_host, upload
from workers.compute.transport.sums import AllReduce, SumTree
from workers.numerics.reduction import combine, combine_below, cover

pytestmark = pytest.mark.mindspore


@dataclass
class Mailbox:
    """A communicator that copies when the receiver waits."""

    rank: int
    queues: dict
    sent: int = 0
    exchanges: int = 0
    bounds: list = field(default_factory=list)

    def start(self, sends, receives, max_arrays):
        self.exchanges += 1
        self.bounds.append(max_arrays)
        assert max(map(len, sends.values())) <= max_arrays
        for peer, items in sends.items():
            self.queues[self.rank, peer].append(items)
            self.sent += sum(item.nbytes for item in items)

        def wait():
            for peer, items in receives.items():
                for item, source in zip(items, self.queues[peer, self.rank].popleft(), strict=True):
                    assert item.nbytes == source.nbytes > 0
                    item[...] = source

        return SimpleNamespace(wait=wait)


def all_reduce(bounds, *tensors):
    """Check each rank's totals. Return the traffic relative to a ring's, and the additions and exchanges per rank."""
    count = bounds[-1]
    rng = np.random.default_rng(count)
    values = [(100 * rng.standard_normal((count, size), np.float32)).astype(dtype) for size, dtype in tensors]
    leaves = [{(index, index + 1): row for index, row in enumerate(each)} for each in values]
    nodes = {10 + place: cover(count, *span) for place, span in enumerate(pairwise(bounds))}
    queues = defaultdict(deque)
    trees = [SumTree(Mailbox(rank, queues), rank, count, nodes) for rank in nodes]
    sums = [[[upload(combine_below(node, each, np.add)) for node in own] for each in leaves] for own in nodes.values()]
    with record() as trace:
        ranks = [*map(AllReduce, trees, sums)]
        for rank in ranks:
            rank.add()
        totals = [rank.finish() for rank in ranks]
    expected = [combine(count, each, np.add).tobytes() for each in leaves]
    assert all([to_host(total).tobytes() for total in found] == expected for found in totals)
    assert not any(queues.values())
    assert all(tree.communicator.bounds == trees[0].communicator.bounds for tree in trees)
    assert trace.uploaded_bytes == trace.downloaded_bytes == 0
    ring = 2 * (len(trees) - 1) * sum(each[0].nbytes for each in values)
    traffic = sum(tree.communicator.sent for tree in trees) / ring
    return round(traffic, 2), trace.kernels["aclnnAdd"] / len(trees), trees[0].communicator.exchanges


def check_sums():
    select_transfer_mode()
    assert all_reduce(range(9), (40_001, "bfloat16")) == (1, 3, 2)
    assert all_reduce((0, 4, 8), (40_001, "float32")) == (1, 1, 1)
    assert all_reduce(range(4), (900_001, "float16"), (0, "float32"), (17_000, "float32")) == (1.02, 4, 2)
    assert all_reduce((0, 3, 6, 8), (20_001, "float32")) == (1.33, 4, 2)  # five subtrees on three ranks
    assert all_reduce(range(10), (3, "int32")) == (4.5, 4, 1)


def test_all_ranks_get_the_trees_sum_with_a_rings_traffic_and_one_addition_per_level(npu):
    npu.call(check_sums)
