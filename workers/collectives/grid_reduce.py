"""Hierarchical all-reduce for jobs with too many ranks to connect every pair.

Ranks form a two-dimensional grid of blocks (consecutive ranks) and lanes (one rank of each block); see
workers/numerics/grid.py. The phases are a reduce-scatter within each block, an all-reduce along each lane, and an
all-gather within each block. All phases follow the same summation tree, so the result is bitwise identical to a flat
all-reduce.
"""

import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence

import numpy as np
from msgspec import msgpack

from workers.collectives.buffers import GradientCodec, copy_received
from workers.collectives.group import Group, Outgoing, Received
from workers.collectives.tree import CHUNK, Accumulator, ReduceTimes, Totals, TreeReduce, sum_subtree, totals_of
from workers.common.wire.headers import Header
from workers.common.wire.protocol import encode
from workers.numerics.flat_buffer import FlatLayout, Floats, Section, slices
from workers.numerics.grid import distances, grid_of
from workers.numerics.mesh import RankGroups
from workers.numerics.reduction import Subtree, cover

Buffers = Mapping[int, Sequence[memoryview]]
"""Send or receive buffers, by peer."""
_HEADERS = msgpack.Decoder(tuple[Header, ...])
_ARRAY_32 = b"\xdd"
"""The MessagePack prefix of an array, which its length and its items follow."""


class SharedBuffers:
    """Named shared-memory buffers. They are allocated on first use and live for one generation."""

    def __init__(self, zeros: Callable[[int], Floats]) -> None:
        self._zeros = zeros
        self._kept: dict[Hashable, Floats] = {}

    def floats(self, name: Hashable, size: int) -> Floats:
        """Return the buffer with this name, without clearing it."""
        if name not in self._kept or len(self._kept[name]) < size:
            self._kept[name] = self._zeros(size)
        return self._kept[name][:size]


class GridReduce:
    """Hierarchical all-reduce for one generation. See TreeReduce for `shared`."""

    def __init__(
        self, group: Group, layout: FlatLayout, place: RankGroups, shared: Floats, lent: SharedBuffers
    ) -> None:
        self._group = group
        self._lent = lent
        self._is_empty = layout.size == 0
        """Whether only headers are sent, as for a model without buffers whose gradients go through HCCL."""
        grid = grid_of(place.dp_group, group.size)
        self._ranges = dict(zip(place.dp_group, place.ranges, strict=True))
        block = grid.blocks[grid.block_of(group.rank)]
        lane = grid.lane_of(group.rank)
        self._block_peers = [rank for rank in block if rank != group.rank]
        """The other ranks in this rank's block."""
        cuts = slices(layout.size, len(grid.lanes))
        self._cuts = {rank: slice(*cut) for rank, cut in zip(block, cuts, strict=False)}
        """The slice that each rank of the block reduces. One rank may have none."""
        self._gradient_codec = GradientCodec(layout, group.far)
        self._layout = slice_layout(layout, self._cuts.get(group.rank, slice(0, 0)))
        spans = [(self._ranges[each[0]][0], self._ranges[each[-1]][1]) for each in grid.blocks]
        self._span = spans[grid.block_of(group.rank)]
        """The block's range of micro-batches."""
        self._lane = TreeReduce(group, self._layout, spans, shared, lane) if lane else None
        size = self._layout.size
        self._inbox = defaultdict[tuple[int, Subtree], Floats](lambda: np.empty(size, np.float32))
        """The receive buffers for the peers' partial sums. Unused with shared memory."""
        self.times = ReduceTimes() if self._lane is None else self._lane.times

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
        return totals_of(headers, micro_batch_count, started.mine, started.theirs)

    def scatter(self, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """Do the same as `collect` without headers. The totals describe an unnormalized sum."""
        sums = self._add_block(micro_batch_count, mine) if self._block_peers else mine
        if self._lane is None:
            return Totals((), 1.0, 1.0, micro_batch_count, {}, {})
        return self._lane.scatter(micro_batch_count, sums)

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's slice and all-gather the slices into `result`."""
        if self._is_empty:
            return
        if self._lane is not None and not self._block_peers:
            self._lane.finish(totals, result)
            return
        sent: Buffers = {}
        if self._lane is not None:
            own = self._lent.floats("result", self._layout.size)
            cut = self._cuts[self._group.rank]
            self._lane.finish(totals, own)
            np.copyto(result[cut], own)
            sent = {
                peer: [view] for peer, view in self._gradient_codec.sent_to(self._block_peers, own, cut.start).items()
            }
        cuts = {peer: cut for peer, cut in self._cuts.items() if peer != self._group.rank}
        places = {peer: [self._gradient_codec.place(peer, result[cut], cut.start)] for peer, cut in cuts.items()}
        for peer, arrival in self._exchange(sent, places).items():
            copy_received(arrival, places[peer])
            self._gradient_codec.open(peer, result[cuts[peer]], cuts[peer].start)
        self._group.confirm()

    def _add_block(self, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> dict[Subtree, Floats]:
        """Return the sums of the block's largest subtrees, for this rank's slice."""
        own = self._cuts.get(self._group.rank)
        codec = self._gradient_codec
        sent = {
            peer: [codec.sent(peer, flat[cut], cut.start) for flat in mine.values()]
            for peer, cut in self._cuts.items()
            if peer != self._group.rank
        }
        if own is None:
            self._exchange(sent, {})
            return {}
        nodes = {peer: cover(micro_batch_count, *self._ranges[peer]) for peer in self._block_peers}
        places = {
            peer: [codec.place(peer, self._inbox[peer, node], own.start) for node in theirs]
            for peer, theirs in nodes.items()
        }
        received = self._exchange(sent, places)
        began = time.perf_counter()
        parts = {node: flat[own] for node, flat in mine.items()}
        for peer, arrival in received.items():
            for node, buffer in zip(nodes[peer], arrival.buffers, strict=True):
                parts[node] = codec.taken(peer, buffer, self._inbox[peer, node], own.start)
        sums = {
            node: self._sum_into_shared(place, node, parts)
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
        for section in self._layout.sections:
            for begin in range(section.begin, section.end, CHUNK):
                cut = slice(begin, min(begin + CHUNK, section.end))
                target = total[cut]
                found = sum_subtree(section.kind, node, {part: flat[cut] for part, flat in below.items()}, target)
                if found is not target:
                    np.copyto(target, found)
        return total

    def _exchange(self, sent: Buffers, places: Buffers) -> dict[int, Received]:
        return self.times.exchange(self._group, {peer: Outgoing(b"", each) for peer, each in sent.items()}, places)


def slice_layout(layout: FlatLayout, cut: slice) -> FlatLayout:
    """Return the layout of one slice of the vector."""
    sections = [
        Section(section.kind, max(section.begin, cut.start) - cut.start, min(section.end, cut.stop) - cut.start)
        for section in layout.sections
    ]
    return FlatLayout((), tuple(section for section in sections if section.begin < section.end), cut.stop - cut.start)
