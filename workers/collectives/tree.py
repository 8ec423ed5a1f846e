"""Deterministic all-reduce, implemented as a reduce-scatter followed by an all-gather.

The flat buffer is split into one slice per rank. Each rank receives all partial sums for its slice, adds them in the
fixed tree order of workers/numerics/reduction.py, and sends the result to its peers. All operations are element-wise,
so the result does not depend on the slice boundaries.

A ring all-reduce, or MindSpore's, adds each rank's total in an order that follows the ranks, so its rounding changes
with their number. Here a rank sends one partial sum for each of its subtrees, and only the slice's owner adds. With one
subtree per rank, the traffic is that of a ring. `TreeReduce` runs the flat all-reduce, both levels of the hierarchical
one (grid_reduce.py), and that with a degraded replica (mixed_reduce.py).

Hosts do not sum over the devices' `Communicator`. It delivers into the receiver's memory, which takes two copies and an
acknowledgment, whereas a host adds directly from its peer's memory. With two ranks on one node, a prototype took about
twice the CPU time for large sums.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np

from workers.collectives.buffers import GradientCodec, NamedBuffers
from workers.collectives.group import Group, Outgoing, Received
from workers.common.wire.headers import Header
from workers.common.wire.protocol import decode, encode
from workers.numerics.digests import ChunkStats, GradientHasher
from workers.numerics.flat_buffer import FlatLayout, Floats, Kind, average, merged, slices
from workers.numerics.records import NO_RECORDS, StepRecords, collect_records
from workers.numerics.reduction import Subtree, combine_below, cover
from workers.numerics.routes import Route, list_transfers, route_slices

CHUNK = 1 << 16
"""Floats summed at a time, chosen to keep partial sums in the L2 cache."""
PIECE = 1 << 19
"""Approximate floats per pipelined message between nodes. Smaller pieces add more latency than they hide."""

Span = tuple[int, int]
"""The elements [begin, end) of the flat buffer."""
Routes = Sequence[tuple[Span, Route]]
Parts = dict[Span, dict[Subtree, Floats]]
"""All ranks' partial sums of the spans that one rank reduces."""


class Accumulator(Protocol):
    """What an all-reduce uses of a step's GradientAccumulator (workers/compute/engine/accumulation.py)."""

    sums: dict[Subtree, Floats]
    on_ready: Callable[[str], None]

    def divert(self, names: Collection[str], consume: Callable[[int, str, Any], None]) -> None:
        """Pass each micro-batch of these slots to `consume` instead of accumulating it."""


@dataclass(frozen=True, slots=True)
class Totals:
    """The state of an all-reduce after its first exchange."""

    headers: tuple[Header, ...]
    """All members' headers, in rank order."""
    weight: float
    """The total loss weight of all micro-batches, by which gradients are divided."""
    samples: float
    """The number of samples in the global batch."""
    micro_batch_count: int
    mine: Mapping[Subtree, Floats]
    """The sums of this rank's subtrees."""
    parts: Parts
    """All ranks' partial sums of the first piece of this rank's slice."""
    hasher: GradientHasher | None = None
    """With it, each rank measures its slice of the result while that is in the cache, and shares the statistics."""
    records: StepRecords = NO_RECORDS
    """The records in `headers`."""


@dataclass(slots=True)
class ReduceTimes:
    """The seconds that an all-reduce has taken. One that is built on another shares its times."""

    exchange_seconds: float = 0.0
    """Sending, receiving, and waiting for peers."""
    sum_seconds: float = 0.0
    """Summation and normalization, including quantization."""

    def exchange(
        self, group: Group, outgoing: Mapping[int, Outgoing], incoming: Mapping[int, Sequence[memoryview]]
    ) -> dict[int, Received]:
        """Run and time an exchange."""
        began = time.perf_counter()
        received = group.exchange(outgoing, incoming)
        self.exchange_seconds += time.perf_counter() - began
        return received


class _Round:
    """The contents of one exchange. Each of `peers` gets and sends a message, even without buffers."""

    __slots__ = ("expected", "parts", "sent")

    def __init__(self, peers: Sequence[int] = ()) -> None:
        self.sent: defaultdict[int, list[memoryview]] = defaultdict(list)
        self.expected: defaultdict[int, list[tuple[Span, Subtree | None, Floats]]] = defaultdict(list)
        """By peer: the span, the subtree and the memory of each array that it sends. A total has no subtree."""
        self.parts: Parts = {}
        for peer in peers:
            self.sent[peer] = []
            self.expected[peer] = []


class TreeReduce:
    """All-reduce for one fully connected generation, with buffers allocated once.

    Between nodes, each slice is pipelined in pieces to overlap summation with communication. Within a node, a slice is
    a single piece that is read from shared memory.

    `shared` is the buffer from which peers read this rank's result, at least half the size of the layout. It is
    separate from the optimizer's input, which user code may overwrite while a slower peer is still reading.

    `dp_group` is the data-parallel group (default: all ranks), and `ranges` gives each of its ranks' micro-batches.
    Headers are all-gathered across the whole generation.

    `routes` replaces the equal slices with one piece of any spans, in ascending order. `shared` must then reach from
    the first of this rank's spans to its last.
    """

    def __init__(
        self,
        group: Group,
        layout: FlatLayout,
        ranges: Sequence[tuple[int, int]],
        shared: Floats,
        dp_group: Sequence[int] | None = None,
        routes: Routes | None = None,
    ) -> None:
        self._group = group
        self._layout = layout
        ranks = tuple(range(group.size) if dp_group is None else dp_group)
        self._ranges = dict(zip(ranks, ranges, strict=True))
        self._others = [*range(group.rank), *range(group.rank + 1, group.size)]
        pieces = _route_pieces(layout.size, ranks, is_pipelined=bool(group.far)) if routes is None else [routes]
        self._pieces = [list_transfers(group.rank, piece) for piece in pieces]
        self._shares_stats = routes is None
        """Chunks are identified by their offsets, which differ between differently partitioned replicas."""
        self._gradient_codec = GradientCodec(layout, group.far)
        self._shared = shared
        self._base = next((begin for (begin, _), _ in self._pieces[0].reduced), 0)
        """The offset in the flat buffer at which `shared` begins."""
        self._inbox = NamedBuffers(lambda size: np.empty(size, np.float32))
        """The receive buffers for the peers' partial sums. Unused with shared memory."""
        self.times = ReduceTimes()

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Do nothing: the all-reduce starts in `collect`."""

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        outgoing = dict.fromkeys(self._others, Outgoing(encode(header)))
        return self._order_headers(header, self.times.exchange(self._group, outgoing, dict.fromkeys(outgoing, ())))

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and exchange the first piece of `mine`, this rank's partial sums."""
        # Every member gets the header, even one that gets no partial sums from this rank. Each decides by itself when
        # to save or to regroup, so all must see the same headers.
        first = _Round(self._others)
        self._list_sums(first, 0, micro_batch_count, mine)
        headers = self._order_headers(header, self._exchange(encode(header), first))
        return totals_of(headers, micro_batch_count, mine, first.parts)

    def scatter(self, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """Exchange the first piece of `mine` without headers. The totals describe an unnormalized sum."""
        first = _Round()
        self._list_sums(first, 0, micro_batch_count, mine)
        self._exchange(b"", first)
        return Totals((), 1.0, 1.0, micro_batch_count, mine, first.parts)

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's slice and all-gather the slices into `result`.

        Round `turn` exchanges the partial sums of piece `turn` and the results of piece `turn - 2`, and meanwhile
        reduces piece `turn - 1`. `collect` or `scatter` has run round 0.
        """
        totals = totals if self._shares_stats else replace(totals, hasher=None)
        parts = totals.parts
        count = len(self._pieces)
        self._stats: dict[int, ChunkStats] = {}
        for turn in range(1, count + 2):
            current = _Round()
            if turn < count:
                self._list_sums(current, turn, totals.micro_batch_count, totals.mine)
            if turn >= 2:
                self._list_totals(current, turn - 2, self._shared, result)
            stats = encode(self._stats) if turn > count and self._stats else b""
            for arrival in self._exchange(stats, current, self._reduce_piece(parts, totals, result)).values():
                if arrival.header:
                    self._stats |= decode(dict[int, ChunkStats], arrival.header)
            parts = current.parts
            # Validate shared-memory reads before sending or applying anything derived from them.
            self._group.confirm()
        if totals.hasher is not None:
            totals.hasher.known |= self._stats

    def gather(self, own: Floats, result: Floats) -> None:
        """Run only the all-gather, for `routes`. The caller has reduced this rank's spans into `own`, not `shared`."""
        last = _Round()
        self._list_totals(last, 0, own, result)
        self._exchange(b"", last)
        self._group.confirm()

    def _list_sums(self, into: _Round, piece: int, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> None:
        """Add the reduce-scatter of a piece to a round."""
        transfers = self._pieces[piece]
        for (begin, end), reducer in transfers.sent:
            into.sent[reducer] += [self._gradient_codec.sent(reducer, flat[begin:end], begin) for flat in mine.values()]
        for index, (span, route) in enumerate(transfers.reduced):
            begin, end = span
            into.parts[span] = {node: flat[begin:end] for node, flat in mine.items()}
            for peer in route.senders:
                expected = into.expected[peer]
                # The buffers carry no labels. The receiver derives a peer's subtrees from its range, so every rank's
                # `mine` must be in the order of `cover`.
                for node in cover(micro_batch_count, *self._ranges[peer]):
                    # One piece arrives while the previous one is added.
                    expected.append((span, node, self._inbox.floats((peer, node, piece % 2, index), end - begin)))

    def _list_totals(self, into: _Round, piece: int, own: Floats, result: Floats) -> None:
        """Add the all-gather of a piece to a round."""
        transfers = self._pieces[piece]
        for (begin, end), route in transfers.reduced:
            total = own[begin - self._base : end - self._base]
            for peer, view in self._gradient_codec.sent_to(route.holders, total, begin).items():
                into.sent[peer].append(view)
        for span, reducer in transfers.fetched:
            into.expected[reducer].append((span, None, result[span[0] : span[1]]))

    def _exchange(self, header: bytes, contents: _Round, work: Iterable[None] = ()) -> dict[int, Received]:
        """Run a round and complete `work`, overlapping the two. Then complete the round's parts and totals."""
        began = time.perf_counter()
        sum_seconds_before = self.times.sum_seconds
        codec = self._gradient_codec
        remaining_work = iter(work)
        received: dict[int, Received] = {}
        if contents.sent or contents.expected:
            outgoing = {peer: Outgoing(header, sent) for peer, sent in contents.sent.items()}
            places = {
                peer: [codec.place(peer, flat, span[0]) for span, _, flat in expected]
                for peer, expected in contents.expected.items()
            }
            received = self._group.exchange(outgoing, places, remaining_work)
        for _ in remaining_work:
            pass
        for peer, arrival in received.items():
            for (span, node, flat), buffer in zip(contents.expected[peer], arrival.buffers, strict=True):
                values = codec.taken(peer, buffer, flat, span[0])
                if node is None:
                    flat[...] = values  # NumPy copies nothing if the total has arrived in place
                else:
                    contents.parts[span][node] = values
        self.times.exchange_seconds += time.perf_counter() - began - (self.times.sum_seconds - sum_seconds_before)
        return received

    def _reduce_piece(self, parts: Parts, totals: Totals, result: Floats) -> Iterator[None]:
        """Add this rank's spans of a piece along the tree, a chunk at a time."""
        has_peers = len(self._ranges) > 1
        for (first, last), sums in parts.items():
            unhashed = deque(totals.hasher.list_chunks(result[first:last]) if totals.hasher else ())
            for kind, begin, end in split_chunks(self._layout, first, last):
                began = time.perf_counter()
                is_whole = end - begin == last - first
                pieces = sums if is_whole else {node: part[begin - first : end - first] for node, part in sums.items()}
                target = result[begin:end]
                # `result` may be one of the partial sums, so the total must form elsewhere.
                scratch = self._shared[begin - self._base : end - self._base] if has_peers else target
                total = sum_subtree(kind, (0, totals.micro_batch_count), pieces, scratch)
                # Divide only the complete sum. If ranks divided their partial sums, the rounding would depend on how
                # the micro-batches are assigned to them.
                average(kind, total, totals.weight, totals.samples, scratch)
                if has_peers:
                    target[...] = scratch
                while totals.hasher and unhashed and unhashed[0][1] <= end - first:
                    offset, _ = unhashed.popleft()
                    self._stats[offset] = totals.hasher.measure_chunk(offset)
                self.times.sum_seconds += time.perf_counter() - began
                yield

    def _order_headers(self, mine: Header, received: Mapping[int, Received]) -> tuple[Header, ...]:
        theirs = {rank: decode(Header, arrival.header) for rank, arrival in received.items()}
        return tuple(mine if rank == self._group.rank else theirs[rank] for rank in range(self._group.size))


def _route_pieces(size: int, ranks: tuple[int, ...], *, is_pipelined: bool) -> list[Routes]:
    """Split a buffer into one slice per rank, and return the routes of each piece of these slices."""
    count = max(1, math.ceil(size / (PIECE * len(ranks)))) if is_pipelined else 1
    spans = [
        [(begin + low, begin + high) for low, high in slices(end - begin, count)]
        for begin, end in slices(size, len(ranks))
    ]
    return [route_slices(piece, ranks) for piece in zip(*spans, strict=True)]


def totals_of(
    headers: tuple[Header, ...], micro_batch_count: int, mine: Mapping[Subtree, Floats], parts: Parts
) -> Totals:
    """Build the all-reduce state from all headers and the partial sums of this rank's slice."""
    records = collect_records(headers)
    return Totals(headers, records.weight, records.samples, micro_batch_count, mine, parts, records=records)


def split_chunks(layout: FlatLayout, first: int, last: int) -> Iterator[tuple[Kind, int, int]]:
    """Yield the kind and the span of each chunk of the elements [first, last)."""
    for section in layout.sections:
        end = min(last, section.end)
        for begin in range(max(first, section.begin), end, CHUNK):
            yield section.kind, begin, min(begin + CHUNK, end)


def sum_subtree(kind: Kind, node: Subtree, pieces: Mapping[Subtree, Floats], target: Floats) -> Floats:
    """Sum one subtree. If any addition is needed, the left edge accumulates in `target` to avoid a copy."""
    first = pieces[min(pieces)]

    def add(left: Floats, right: Floats) -> Floats:
        own = left if left.flags.writeable else None  # a peer's memory is read-only
        is_left_edge = left is first or left is target
        return merged(kind, left, right, target if is_left_edge else own)

    return combine_below(node, pieces, add)
