"""Deterministic all-reduce, implemented as a reduce-scatter followed by an all-gather.

The flat buffer is split into one slice per rank. Each rank receives all partial sums for its slice, adds them in the
fixed tree order of workers/numerics/reduction.py, and sends the result to its peers. All operations are element-wise,
so the result does not depend on the slice boundaries.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from workers.collectives.buffers import GradientCodec, copy_received
from workers.collectives.group import Group, Outgoing, Received
from workers.common.wire.headers import Header
from workers.common.wire.protocol import decode, encode
from workers.numerics.digests import GradientHasher
from workers.numerics.flat_buffer import FlatLayout, Floats, Kind, average, merged, slices
from workers.numerics.records import NO_RECORDS, StepRecords, collect_records
from workers.numerics.reduction import Subtree, combine_below, cover

CHUNK = 1 << 16
"""Floats summed at a time, chosen to keep partial sums in the L2 cache."""
PIECE = 1 << 19
"""Approximate floats per pipelined message between nodes. Smaller pieces add more latency than they hide."""

Load = Mapping[int, tuple[Sequence[memoryview], Sequence[memoryview]]]
"""By peer: the buffers to send to it, and those to receive into."""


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
    theirs: Mapping[Subtree, Floats]
    """The first piece of the peers' sums for this rank's slice."""
    hasher: GradientHasher | None = None
    """With it, each rank hashes its slice of the result while that is in the cache, and sends the digests along."""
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


class TreeReduce:
    """All-reduce for one fully connected generation, with buffers allocated once.

    Between nodes, each slice is pipelined in pieces to overlap summation with communication. Within a node, a slice is
    a single piece that is read from shared memory.

    `shared` is the buffer from which peers read this rank's result, at least half the size of the layout. It is
    separate from the optimizer's input, which user code may overwrite while a slower peer is still reading.

    `dp_group` is the data-parallel group (default: all ranks), and `ranges` gives each of its ranks' micro-batches.
    Headers are all-gathered across the whole generation.
    """

    def __init__(
        self,
        group: Group,
        layout: FlatLayout,
        ranges: Sequence[tuple[int, int]],
        shared: Floats,
        dp_group: Sequence[int] | None = None,
    ) -> None:
        self._group = group
        self._layout = layout
        dp_group = range(group.size) if dp_group is None else dp_group
        self._ranges = dict(zip(dp_group, ranges, strict=True))
        self._peers = [rank for rank in dp_group if rank != group.rank]
        self._others = [rank for rank in range(group.size) if rank not in dp_group]
        self._piece_count = max(1, math.ceil(layout.size / (PIECE * len(dp_group)))) if group.far else 1
        self._cuts = {
            rank: [slice(begin + low, begin + high) for low, high in slices(end - begin, self._piece_count)]
            for rank, (begin, end) in zip(dp_group, slices(layout.size, len(dp_group)), strict=True)
        }
        self._gradient_codec = GradientCodec(layout, group.far)
        self._shared = shared
        self._inbox: dict[tuple[int, Subtree], Floats] = {}
        self.times = ReduceTimes()

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Do nothing: the all-reduce starts in `collect`."""

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        no_buffers = dict.fromkeys((*self._peers, *self._others), ((), ()))
        return self._order_headers(header, self._exchange(encode(header), no_buffers))

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and exchange the first piece of `mine`, this rank's partial sums."""
        load = {**self._list_buffers(0, micro_batch_count, mine), **dict.fromkeys(self._others, ((), ()))}
        received = self._exchange(encode(header), load)
        return totals_of(
            self._order_headers(header, received),
            micro_batch_count,
            mine,
            self._unpack_sums(micro_batch_count, received, 0),
        )

    def scatter(self, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """Exchange the first piece of `mine` without headers. The totals describe an unnormalized sum."""
        theirs = self._unpack_sums(
            micro_batch_count, self._exchange(b"", self._list_buffers(0, micro_batch_count, mine)), 0
        )
        return Totals((), 1.0, 1.0, micro_batch_count, mine, theirs)

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's slice and all-gather the slices into `result`.

        Round `turn` exchanges the partial sums of piece `turn` and the results of piece `turn - 2`, and meanwhile
        reduces piece `turn - 1`. `collect` or `scatter` has run round 0.
        """
        theirs = totals.theirs
        self._digests: dict[int, int] = {}
        for turn in range(1, self._piece_count + 2):
            load = self._list_buffers(turn, totals.micro_batch_count, totals.mine, result)
            digests = encode(self._digests) if turn > self._piece_count and self._digests else b""
            received = self._exchange(digests, load, self._reduce_piece(turn - 1, theirs, totals, result))
            began = time.perf_counter()
            if turn < self._piece_count:
                theirs = self._unpack_sums(totals.micro_batch_count, received, turn)
            if turn >= 2:
                for peer, arrival in received.items():
                    copy_received(Received(b"", arrival.buffers[-1:]), load[peer][1][-1:])
                    cut = self._cuts[peer][turn - 2]
                    self._gradient_codec.open(peer, result[cut], cut.start)
                    if arrival.header:
                        self._digests |= decode(dict[int, int], arrival.header)
            # Validate shared-memory reads before sending or applying anything derived from them.
            self._group.confirm()
            self.times.exchange_seconds += time.perf_counter() - began
        if totals.hasher is not None:
            totals.hasher.known |= self._digests

    def _list_buffers(
        self, turn: int, micro_batch_count: int, mine: Mapping[Subtree, Floats], result: Floats | None = None
    ) -> Load:
        """Return one round's buffers: the partial sums of piece `turn` and the result of piece `turn - 2`."""
        if self._piece_count == turn == 1:
            return {}  # a single piece must be reduced before any result can be sent
        load: dict[int, tuple[list[memoryview], list[memoryview]]] = {peer: ([], []) for peer in self._peers}
        own = self._cuts[self._group.rank]
        results: dict[int, memoryview] = {}
        if result is not None and turn >= 2:
            added = self._shared[self._locate_piece(turn - 2)]
            results = self._gradient_codec.sent_to(self._peers, added, own[turn - 2].start)
        for peer, (sent, places) in load.items():
            if turn < self._piece_count:
                cut = self._cuts[peer][turn]
                sent += [self._gradient_codec.sent(peer, flat[cut], cut.start) for flat in mine.values()]
                places += [
                    self._gradient_codec.place(peer, self._get_receive_buffer(peer, node, turn), own[turn].start)
                    for node in cover(micro_batch_count, *self._ranges[peer])
                ]
            if result is not None and peer in results:
                cut = self._cuts[peer][turn - 2]
                sent.append(results[peer])
                places.append(self._gradient_codec.place(peer, result[cut], cut.start))
        return load

    def _exchange(self, header: bytes, load: Load, work: Iterable[None] = ()) -> dict[int, Received]:
        """Exchange `load`, if any, and complete `work`, overlapping the two."""
        began = time.perf_counter()
        sum_seconds_before = self.times.sum_seconds
        remaining_work = iter(work)
        received: dict[int, Received] = {}
        if load:
            outgoing = {peer: Outgoing(header, sent) for peer, (sent, _) in load.items()}
            received = self._group.exchange(
                outgoing, {peer: places for peer, (_, places) in load.items()}, remaining_work
            )
        for _ in remaining_work:
            pass
        self.times.exchange_seconds += time.perf_counter() - began - (self.times.sum_seconds - sum_seconds_before)
        return received

    def _unpack_sums(
        self, micro_batch_count: int, received: Mapping[int, Received], piece: int
    ) -> dict[Subtree, Floats]:
        """Extract the peers' partial sums from their messages."""
        begin = self._cuts[self._group.rank][piece].start
        sums: dict[Subtree, Floats] = {}
        for peer in self._peers:
            nodes = cover(micro_batch_count, *self._ranges[peer])
            for node, buffer in zip(nodes, received[peer].buffers, strict=False):
                sums[node] = self._gradient_codec.taken(
                    peer, buffer, self._get_receive_buffer(peer, node, piece), begin
                )
        return sums

    def _reduce_piece(
        self, piece: int, theirs: Mapping[Subtree, Floats], totals: Totals, result: Floats
    ) -> Iterator[None]:
        """Add a piece of this rank's slice along the tree, a chunk at a time."""
        base = self._cuts[self._group.rank][0].start
        for cut in self._cuts[self._group.rank][piece : piece + 1]:
            parts = {node: flat[cut] for node, flat in totals.mine.items()} | dict(theirs)
            unhashed = deque(totals.hasher.list_chunks(result[cut]) if totals.hasher else ())
            for kind, begin, end in self._split_chunks(cut.start, cut.stop):
                began = time.perf_counter()
                pieces = {node: part[begin - cut.start : end - cut.start] for node, part in parts.items()}
                target = result[begin:end]
                # `result` may be one of the partial sums, so the total must form elsewhere.
                scratch = self._shared[begin - base : end - base] if self._peers else target
                total = sum_subtree(kind, (0, totals.micro_batch_count), pieces, scratch)
                average(kind, total, totals.weight, totals.samples, scratch)
                if self._peers:
                    np.copyto(target, scratch)
                while totals.hasher and unhashed and unhashed[0][1] <= end - cut.start:
                    offset, _ = unhashed.popleft()
                    self._digests[offset] = totals.hasher.hash_chunk(offset)
                self.times.sum_seconds += time.perf_counter() - began
                yield

    def _split_chunks(self, base: int, limit: int) -> Iterator[tuple[Kind, int, int]]:
        for section in self._layout.sections:
            first = max(base, section.begin)
            last = min(limit, section.end)
            for begin in range(first, last, CHUNK):
                yield section.kind, begin, min(begin + CHUNK, last)

    def _get_receive_buffer(self, peer: int, node: Subtree, piece: int) -> Floats:
        """Return the receive buffer for a piece of a peer's partial sum. Unused with shared memory."""
        own = self._cuts[self._group.rank]
        if (peer, node) not in self._inbox:  # one piece arrives while the previous one is added
            shape = min(2, self._piece_count), max(cut.stop - cut.start for cut in own)
            self._inbox[peer, node] = np.empty(shape, dtype=np.float32)
        return self._inbox[peer, node][piece % 2, : own[piece].stop - own[piece].start]

    def _locate_piece(self, piece: int) -> slice:
        """Return a piece's range relative to this rank's slice."""
        own = self._cuts[self._group.rank]
        return slice(own[piece].start - own[0].start, own[piece].stop - own[0].start)

    def _order_headers(self, mine: Header, received: Mapping[int, Received]) -> tuple[Header, ...]:
        theirs = {rank: decode(Header, arrival.header) for rank, arrival in received.items()}
        return tuple(mine if rank == self._group.rank else theirs[rank] for rank in range(self._group.size))


def totals_of(
    headers: tuple[Header, ...],
    micro_batch_count: int,
    mine: Mapping[Subtree, Floats],
    theirs: Mapping[Subtree, Floats],
) -> Totals:
    """Build the all-reduce state from all headers and the partial sums of this rank's slice."""
    records = collect_records(headers)
    return Totals(headers, records.weight, records.samples, micro_batch_count, mine, theirs, records=records)


def sum_subtree(kind: Kind, node: Subtree, pieces: Mapping[Subtree, Floats], target: Floats) -> Floats:
    """Sum one subtree. If any addition is needed, the left edge accumulates in `target` to avoid a copy."""
    first = pieces[min(pieces)]

    def add(left: Floats, right: Floats) -> Floats:
        own = left if left.flags.writeable else None  # a peer's memory is read-only
        is_left_edge = left is first or left is target
        return merged(kind, left, right, target if is_left_edge else own)

    return combine_below(node, pieces, add)
