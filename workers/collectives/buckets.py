"""Gradient bucketing, which overlaps the all-reduce with the backward pass.

The flat gradient buffer is split into buckets. Each is all-reduced (tree.py, grid_reduce.py) on the communication
thread once its gradients are complete. All ranks reduce the buckets in one agreed order, so a rank that produces them
in another order only overlaps less. The step headers, which hold the divisor of the mean loss, travel with the last
bucket, so earlier buckets are divided afterwards. All operations are element-wise: bucketing does not change the
result.

Within one node there is no transfer to hide, and that separate division would only cost CPU time. There, the headers
are exchanged first, and buckets only bound the size of the result buffer.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from workers.collectives.grid_reduce import GridReduce, slice_layout
from workers.collectives.group import Group
from workers.collectives.tree import Accumulator, ReduceTimes, Totals, TreeReduce
from workers.common.wire.headers import Header
from workers.numerics.flat_buffer import FlatLayout, Floats, average
from workers.numerics.mesh import RankGroups
from workers.numerics.reduction import Subtree

BUCKET = 1 << 21
"""Floats per bucket. A bucket may hold many slots, or part of one."""


def split_buckets(size: int) -> list[slice]:
    """Return the buckets of a flat buffer of `size` floats."""
    return [slice(begin, min(begin + BUCKET, size)) for begin in range(0, size, BUCKET)]


def find_order_sender(groups: RankGroups) -> int:
    """Return the rank whose order of buckets a data-parallel group adopts: the first that has micro-batches."""
    computing = (rank for rank, (begin, end) in zip(groups.dp_group, groups.ranges, strict=True) if begin < end)
    return next(computing, groups.dp_group[0])


class BucketedReduce:
    """Bucketed all-reduce for one generation. `create` returns the all-reduce for a bucket's layout."""

    def __init__(
        self,
        group: Group,
        layout: FlatLayout,
        groups: RankGroups,
        create: Callable[[FlatLayout], GridReduce | TreeReduce],
    ) -> None:
        self._group = group
        self._order_sender = find_order_sender(groups)
        self._is_one_node = group.far.isdisjoint(groups.dp_group)
        self._cuts = split_buckets(layout.size)
        self._layouts = [slice_layout(layout, cut) for cut in self._cuts]
        distinct = {part: create(part) for part in set(self._layouts)}  # equal buckets share their receive buffers
        self._reduces = [distinct[part] for part in self._layouts]
        self._distinct = tuple(distinct.values())
        self._buckets = {slot.name: range(slot.begin // BUCKET, math.ceil(slot.end / BUCKET)) for slot in layout.slots}
        self._slot_counts = Counter(bucket for buckets in self._buckets.values() for bucket in buckets)
        self._order = tuple(reversed(range(len(self._cuts))))
        self._must_send_order = group.rank == self._order_sender
        self.times = ReduceTimes()
        """The time that did not overlap with the backward pass."""

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Start a step, in which `sums` reports each complete slot to `mark_ready`."""
        self._step = (micro_batch_count, sums.sums, result)
        sums.on_ready = self.mark_ready
        self._pending_slots = self._slot_counts.copy()
        self._ready: list[int] = []
        self._started = 0

    def mark_ready(self, name: str) -> None:
        """Record that a slot's partial sums are final, and start the buckets that waited for it."""
        for bucket in reversed(self._buckets[name]):
            self._pending_slots[bucket] -= 1
            if not self._pending_slots[bucket]:
                self._ready.append(bucket)
        self._start_ready_buckets()

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        began = time.perf_counter()
        headers = self._reduces[0].gather_headers(header)
        self.times.exchange_seconds += time.perf_counter() - began
        return headers

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """Wait for the overlapped buckets, then all-gather the headers and start the last bucket's reduce-scatter."""
        began = time.perf_counter()
        last = self._order[-1]
        self._pending_slots.clear()  # a rank without micro-batches has marked nothing
        self._start_ready_buckets()
        # The last bucket may share its receive buffers with an earlier one, so the overlapped buckets must end first.
        self._group.join()
        if self._must_send_order and len(self._ready) == len(self._order):
            header = msgspec.structs.replace(header, bucket_order=tuple(self._ready))
        totals = self._reduces[last].collect(header, micro_batch_count, self._cut(mine, last))
        self.times.exchange_seconds += time.perf_counter() - began
        return totals

    def finish(self, totals: Totals, result: Floats) -> None:
        """Complete and normalize all buckets. `result` is the buffer given to `begin`."""
        began = time.perf_counter()
        sum_seconds_before = self.times.sum_seconds
        last = self._order[-1]
        bucket_sum_seconds_before = sum(reduce.times.sum_seconds for reduce in self._distinct)
        self._reduces[last].finish(totals, result[self._cuts[last]])
        for bucket in self._order[self._started : -1]:
            self._reduce_bucket(bucket, totals)
        for bucket in self._order[: self._started]:
            self._normalize(bucket, totals, result)
        self._adopt_order(totals.headers)
        self.times.sum_seconds += sum(reduce.times.sum_seconds for reduce in self._distinct) - bucket_sum_seconds_before
        self.times.exchange_seconds += time.perf_counter() - began - (self.times.sum_seconds - sum_seconds_before)

    def _start_ready_buckets(self) -> None:
        if self._is_one_node:
            return
        while self._started < len(self._order) - 1:  # `collect` starts the last bucket
            bucket = self._order[self._started]
            # Do not skip to a later bucket that is ready. Messages carry no bucket number, so a peer would add its data
            # to the wrong bucket.
            if self._pending_slots[bucket]:
                return
            self._group.submit(partial(self._reduce_bucket, bucket))
            self._started += 1

    def _reduce_bucket(self, bucket: int, step: Totals | None = None) -> None:
        reduce = self._reduces[bucket]
        micro_batch_count, mine, result = self._step
        totals = reduce.scatter(micro_batch_count, self._cut(mine, bucket))
        if step is not None:
            totals = replace(step, mine=totals.mine, parts=totals.parts)
        reduce.finish(totals, result[self._cuts[bucket]])

    def _normalize(self, bucket: int, totals: Totals, result: Floats) -> None:
        began = time.perf_counter()
        for section in self._layouts[bucket].sections:
            values = result[self._cuts[bucket]][section.begin : section.end]
            average(section.kind, values, totals.weight, totals.samples, values)
        self.times.sum_seconds += time.perf_counter() - began

    def _cut(self, mine: Mapping[Subtree, Floats], bucket: int) -> dict[Subtree, Floats]:
        return {node: flat[self._cuts[bucket]] for node, flat in mine.items()}

    def _adopt_order(self, headers: Sequence[Header]) -> None:
        """Use the order that the first computing rank observed, or one late slot could delay all buckets."""
        if order := headers[self._order_sender].bucket_order:
            self._order = order
            self._must_send_order = False
