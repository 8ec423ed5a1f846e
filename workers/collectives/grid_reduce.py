"""Hierarchical all-reduce for jobs with too many ranks to connect every pair.

Ranks form a two-dimensional grid of blocks (consecutive ranks) and lanes (one rank of each block); see
workers/numerics/grid.py. The phases are a reduce-scatter within each block, an all-reduce along each lane, and an
all-gather within each block. All phases follow the same summation tree, so the result is bitwise identical to a flat
all-reduce.
"""

import time
from bisect import bisect_left
from collections.abc import Mapping

import numpy as np
from msgspec import msgpack

from workers.collectives.buffers import NamedBuffers
from workers.collectives.group import Group, Outgoing
from workers.collectives.tree import Accumulator, Totals, TreeReduce, split_chunks, sum_subtree, totals_of
from workers.common.wire.headers import Header
from workers.common.wire.protocol import encode
from workers.numerics.flat_buffer import FlatLayout, Floats, Section, slices
from workers.numerics.grid import distances, grid_of
from workers.numerics.mesh import RankGroups
from workers.numerics.reduction import Subtree, cover
from workers.numerics.routes import route_slices

_HEADERS = msgpack.Decoder(tuple[Header, ...])
_ARRAY_32 = b"\xdd"
"""The MessagePack prefix of an array, which its length and its items follow."""


class GridReduce:
    """Hierarchical all-reduce for one generation. See TreeReduce for `shared`. `lent` allocates shared memory."""

    def __init__(self, group: Group, layout: FlatLayout, place: RankGroups, shared: Floats, lent: NamedBuffers) -> None:
        self._group = group
        self._lent = lent
        self._is_empty = layout.size == 0
        """Whether only headers are sent, as for a model without buffers whose gradients go through HCCL."""
        grid = grid_of(place.dp_group, group.size)
        ranges = dict(zip(place.dp_group, place.ranges, strict=True))
        block = grid.blocks[grid.block_of(group.rank)]
        lane = grid.lane_of(group.rank)
        self._has_block_peers = len(block) > 1
        routes = route_slices(slices(layout.size, len(grid.lanes)), block)
        self._cut = next((slice(*span) for span, route in routes if route.reducer == group.rank), slice(0, 0))
        """The slice that this rank reduces. One rank of a block may have none."""
        self._layout = slice_layout(layout, self._cut)
        spans = [(ranges[each[0]][0], ranges[each[-1]][1]) for each in grid.blocks]
        self._span = spans[grid.block_of(group.rank)]
        """The block's range of micro-batches."""
        self._block = TreeReduce(group, layout, [ranges[rank] for rank in block], shared, block, routes)
        self._lane = TreeReduce(group, self._layout, spans, shared, lane) if lane else None
        self.times = self._block.times
        if self._lane is not None:
            self._lane.times = self.times

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Do nothing: the all-reduce starts in `collect`."""

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        count = self._group.size
        rank = self._group.rank
        pieces = [encode(header)]
        """The messages so far. They hold headers in reverse ring order, and are forwarded without parsing them."""
        ends = [1]
        """The number of headers up to the end of each piece."""
        for offsets in distances(count):
            # In the last round, the farthest peer may lack only some of the pieces.
            taken = [min(len(pieces), bisect_left(ends, count - offset) + 1) for offset in offsets]
            messages = {size: Outgoing(b"".join(pieces[:size])) for size in set(taken)}
            outgoing = {(rank + offset) % count: messages[size] for offset, size in zip(offsets, taken, strict=True)}
            senders = [(rank - offset) % count for offset in offsets]
            received = self.times.exchange(self._group, outgoing, dict.fromkeys(senders, ()))
            for sender, size in zip(senders, taken, strict=True):
                pieces.append(received[sender].header)
                ends.append(ends[-1] + ends[size - 1])
        headers = _HEADERS.decode(b"".join([_ARRAY_32, ends[-1].to_bytes(4), *pieces]))
        return headers[rank::-1] + headers[count - 1 : rank : -1]

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers, reduce-scatter `mine` within the block, and start the lane's all-reduce."""
        headers = self.gather_headers(header)
        if self._is_empty:
            return totals_of(headers, micro_batch_count, {}, {})
        started = self.scatter(micro_batch_count, mine)
        return totals_of(headers, micro_batch_count, started.mine, started.parts)

    def scatter(self, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """Do the same as `collect` without headers. The totals describe an unnormalized sum."""
        sums = self._add_block(micro_batch_count, mine) if self._has_block_peers else mine
        if self._lane is None:
            return Totals((), 1.0, 1.0, micro_batch_count, {}, {})
        return self._lane.scatter(micro_batch_count, sums)

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's slice and all-gather the slices into `result`."""
        if self._is_empty:
            return
        if self._lane is not None and not self._has_block_peers:
            self._lane.finish(totals, result)
            return
        own = self._lent.floats("result", self._layout.size)
        if self._lane is not None:
            self._lane.finish(totals, own)
            np.copyto(result[self._cut], own)
        self._block.gather(own, result)

    def _add_block(self, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> dict[Subtree, Floats]:
        """Return the sums of the block's largest subtrees, for this rank's slice, if it has one."""
        slice_parts = self._block.scatter(micro_batch_count, mine).parts.values()
        began = time.perf_counter()
        sums = {
            node: self._sum_into_shared(place, node, parts)
            for parts in slice_parts
            for place, node in enumerate(cover(micro_batch_count, *self._span))
        }
        self.times.sum_seconds += time.perf_counter() - began
        # Validate shared-memory reads before sending anything derived from them.
        self._group.confirm()
        return sums

    def _sum_into_shared(self, place: int, node: Subtree, parts: Mapping[Subtree, Floats]) -> Floats:
        """Sum one subtree into shared memory."""
        total = self._lent.floats(place, self._layout.size)
        below = {part: flat for part, flat in parts.items() if node[0] <= part[0] and part[1] <= node[1]}
        for kind, begin, end in split_chunks(self._layout, 0, self._layout.size):
            target = total[begin:end]
            found = sum_subtree(kind, node, {part: flat[begin:end] for part, flat in below.items()}, target)
            if found is not target:
                np.copyto(target, found)
        return total


def slice_layout(layout: FlatLayout, cut: slice) -> FlatLayout:
    """Return the layout of one slice of the vector."""
    sections = [
        Section(section.kind, max(section.begin, cut.start) - cut.start, min(section.end, cut.stop) - cut.start)
        for section in layout.sections
    ]
    return FlatLayout((), tuple(section for section in sections if section.begin < section.end), cut.stop - cut.start)
