"""The all-reduce between devices in two levels. Ranks are threads, and NumPy adds instead of MindSpore."""

import threading
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest

from tests.unit.workers.numerics.test_rounds import SIZES as QWEN3_SIZES
from workers.common.wire.protocol import Layout, Member, Plan
from workers.compute.transport import all_reduce
from workers.numerics.mesh import list_communicators
from workers.numerics.reduction import combine, combine_below, cover
from workers.numerics.rounds import Buckets, find_blocks, plan_level, plan_two_levels
from workers.numerics.sampling import split_evenly

pytestmark = pytest.mark.mindspore
SIZES = 30_001, 3, 700, 9000, 12_345
ORDER = 4, 1, 0, 3, 2
MAX_SUMS = 2048
FLOAT32 = np.dtype(np.float32)


@dataclass(eq=False)
class Exchange:
    """As with HCCL, it starts after the earlier ones of its communicator, and a send ends with its receive."""

    links: "Links"
    sends: dict
    receives: dict

    @property
    def is_done(self):
        return not any([*self.sends.values(), *self.receives.values()])

    def wait(self):
        with self.links.changed:
            assert self.links.changed.wait_for(lambda: not any(self in each for each in self.links.queues.values()), 20)


class Links:
    """One communicator."""

    def __init__(self):
        self.changed = threading.Condition()
        self.queues = defaultdict(deque)
        self.calls = defaultdict(list)
        self.moved = Counter()

    def join(self, rank):
        def start(sends, receives, max_arrays):
            assert all(len(items) <= max_arrays for items in (*sends.values(), *receives.values()))
            exchange = Exchange(self, sends, receives)
            with self.changed:
                self.calls[rank].append(max_arrays)
                self.queues[rank].append(exchange)
                while any([self._move(each) for each in [*self.queues]]):  # noqa: C419 - every rank takes a turn
                    self.changed.notify_all()
            return exchange

        return SimpleNamespace(start=start)

    def _move(self, rank):
        if not (queue := self.queues[rank]):
            return False
        if queue[0].is_done:
            return queue.popleft()
        for peer, items in queue[0].sends.items():
            if items and (theirs := self.queues[peer]) and theirs[0].receives.get(rank):
                self.moved[rank, peer] += items[0].size
                theirs[0].receives[rank].pop(0)[...] = items.pop(0)
                return True
        return False


@pytest.fixture(autouse=True)
def numpy_arrays(monkeypatch):
    monkeypatch.setattr(all_reduce, "make_empty", lambda shape, dtype: np.full(shape, np.nan, dtype))
    monkeypatch.setattr(all_reduce, "view_range", lambda array, begin, end: array[begin:end])
    monkeypatch.setattr(all_reduce, "add_in_place", lambda total, value: np.add(total, value, out=total))


def reduce_in_two_levels(blocks, bounds, stride=1):
    """Compare each rank's totals with those of one rank, and return the elements that each sent to other blocks."""
    count = bounds[-1]
    nodes = {rank: cover(count, *span) for rank, span in enumerate(pairwise(bounds))}
    ranks = tuple(nodes)
    random = np.random.default_rng(0)
    leaves = [{(at, at + 1): random.standard_normal(size, np.float32) for at in range(count)} for size in SIZES]
    buckets = Buckets(SIZES, [ranks[bucket % stride :: stride] for bucket in range(len(SIZES))], ORDER)
    within = {block: Links() for block in blocks}
    whole = Links()

    def run(rank):
        levels = plan_two_levels(rank, nodes, buckets, MAX_SUMS, blocks)
        communicators = within[tuple(levels[0].nodes)].join(rank), whole.join(rank)
        sums = [{} for _ in SIZES]
        reduction = all_reduce.TwoLevelAllReduce(communicators, levels, sums, FLOAT32)
        for bucket in ORDER:
            sums[bucket] |= {node: combine_below(node, leaves[bucket], np.add).copy() for node in nodes[rank]}
            reduction.advance()
        totals = reduction.finish()
        assert max(map(len, sums)) <= 1, "the other sums were freed"
        return {bucket: total.tobytes() for bucket, total in totals.items()}

    with ThreadPoolExecutor(len(ranks)) as pool:
        found = [*pool.map(run, ranks)]
    expected = [combine(count, each, np.add).tobytes() for each in leaves]
    for rank, totals in enumerate(found):
        assert totals == {bucket: expected[bucket] for bucket, each in enumerate(buckets.holders) if rank in each}
    for links in within.values():
        assert len({tuple(calls) for calls in links.calls.values()}) <= 1, "all members make each collective call"
    return [sum(size for (sender, _), size in whole.moved.items() if sender == rank) for rank in ranks]


def test_only_a_lanes_share_crosses_nodes():
    sent = reduce_in_two_levels([(0, 1, 2, 3), (4, 5, 6, 7)], range(0, 17, 2))
    assert sum(sent) == 2 * sum(SIZES)
    assert max(sent) < 1.1 * sum(SIZES) / 4


@pytest.mark.parametrize(
    ("blocks", "bounds", "stride"),
    [
        ([(0, 1, 2), (3, 4), (5, 6)], (0, 5, 10, 15, 20, 24, 28, 32), 1),
        ([(0, 1, 5), (2, 3, 4)], (0, 3, 6, 9, 12, 15, 17), 1),
        ([(0, 1), (2, 3), (4, 5)], (0, 2, 4, 6, 8, 10, 12), 3),
        ([(0, 1), (2, 3), (4, 5)], (0, 0, 3, 7, 7, 7, 7), 2),
        ([(0, 1), (2,)], (0, 3, 6, 11), 1),
    ],
    ids=["lost rank", "replaced rank", "sharded optimizer", "ranks without micro-batches", "rank alone on a node"],
)
def test_every_rank_gets_the_bits_of_one_rank(blocks, bounds, stride):
    reduce_in_two_levels(blocks, bounds, stride)


@pytest.mark.parametrize(
    ("meshes", "count"), [("aaaa", 1), ("abcd", 1), ("aabb", 2), ("abab", 2), ("a" * 8 + "b" * 7, 2), ("aaaab", 1)]
)
def test_two_levels_are_used_if_they_save_transfers(meshes, count):
    assert len(find_blocks(tuple(range(len(meshes))), meshes)) == count


def test_a_block_has_its_own_communicator():
    plan = Plan("j", 1, 1, tuple(Member(rank, rank, "", 0, 1) for rank in range(8)), "", None, layout=Layout(tensor=2))
    assert set(list_communicators(plan, 5, "aaaabbbb")) - set(list_communicators(plan, 5)) == {(5, 7)}


def count_arrays(level):
    """Return the arrays that a rank passes to HCCL, to which its host time is proportional."""
    total = 0
    for transfers in level.rounds:
        total += len(transfers.sent) * len(level.nodes[level.rank]) + len(transfers.fetched)
        for _, route in transfers.reduced:
            total += sum(len(level.nodes[peer]) for peer in route.senders) + len(route.holders)
    return total


def test_256_ranks_pass_a_tenth_of_the_arrays():
    ranks = tuple(range(256))
    nodes = {rank: cover(1024, *span) for rank, span in enumerate(split_evenly(1024, len(ranks)))}
    sizes = QWEN3_SIZES[1:43]
    buckets = Buckets(sizes, [ranks] * len(sizes), range(len(sizes)))
    blocks = find_blocks(ranks, [str(rank // 8) for rank in ranks])
    levels = plan_two_levels(0, nodes, buckets, all_reduce.ROUND_ELEMENTS, blocks)
    assert sum(map(count_arrays, levels)) < count_arrays(plan_level(0, nodes, buckets, all_reduce.ROUND_ELEMENTS)) / 10
