"""The reduce-scatter and all-gather of device memory, on the emulator. One process runs all ranks in lockstep."""

from collections import defaultdict, deque
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace

import mindspore as ms
import numpy as np
import pytest

from tests.cann.traces import record
from workers.compute.device.arrays import select_transfer_mode, to_host, upload
from workers.compute.transport.sums import SumTree
from workers.numerics.reduction import combine, combine_below, cover

pytestmark = pytest.mark.mindspore


@dataclass
class Mailbox:
    """A communicator that copies when the receiver waits."""

    rank: int
    queues: dict
    sent: int = 0

    def start(self, sends, receives):
        for peer, items in sends.items():
            self.queues[self.rank, peer].append(items)
            self.sent += sum(item.nbytes for item in items)

        def wait():
            for peer, items in receives.items():
                for item, source in zip(items, self.queues[peer, self.rank].popleft(), strict=True):
                    assert item.nbytes == source.nbytes > 0
                    item[...] = source

        return SimpleNamespace(wait=wait)


def all_reduce(bounds, size, dtype, *, always_splits=False):
    """Check each rank's total. Return the traffic relative to a ring all-reduce's, and the additions per rank."""
    count = bounds[-1]
    values = (np.random.default_rng(size).standard_normal((count, size)) * 100).astype(np.float32).astype(dtype)
    leaves = {(index, index + 1): value for index, value in enumerate(values)}
    nodes = {10 + place: cover(count, *span) for place, span in enumerate(pairwise(bounds))}
    queues = defaultdict(deque)
    trees = [SumTree(Mailbox(rank, queues), rank, count, nodes) for rank in nodes]
    cuts = trees[0].split_cuts(size) if always_splits else trees[0].choose_cuts(size, values.itemsize)
    sums = {rank: [upload(combine_below(node, leaves, np.add)) for node in own] for rank, own in nodes.items()}
    with record() as trace:
        scatters = [tree.start_reduce_scatter(sums[tree.rank], cuts, values.dtype) for tree in trees]
        gathers = [tree.start_all_gather(each.finish(), cuts) for tree, each in zip(trees, scatters, strict=True)]
        totals = [each.finish() for each in gathers]
    assert {to_host(total).tobytes() for total in totals} == {combine(count, leaves, np.add).tobytes()}
    assert not any(queues.values())
    assert trace.uploaded_bytes == trace.downloaded_bytes == 0
    ring = 2 * (len(trees) - 1) * values[0].nbytes
    return sum(tree.communicator.sent for tree in trees) / ring, trace.kernels["aclnnAdd"] / len(trees)


def check_sums():
    select_transfer_mode()
    assert all_reduce(range(9), 40_001, "bfloat16") == (1, 3)
    assert all_reduce((0, 4, 8), 40_001, "float32") == (1, 1)
    assert all_reduce((0, 1, 2, 3), 40_001, "float16") == (1, 2)
    assert all_reduce((0, 3, 6, 8), 20_001, "float32")[0] == pytest.approx(4 / 3, rel=0.01)
    all_reduce(range(10), 3, "int32")
    all_reduce((0, 1, 1, 7), 17, "float32", always_splits=True)  # a rank without sums, and one without elements
    ms.set_context(mode=ms.GRAPH_MODE)
    try:
        assert all_reduce((0, 2, 4, 5), 20_001, "float32") == (1, 2)
    finally:
        ms.set_context(mode=ms.PYNATIVE_MODE)


def test_all_ranks_get_the_trees_sum_with_a_rings_traffic_and_one_addition_per_level(npu):
    npu.call(check_sums)
