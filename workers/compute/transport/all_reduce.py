"""The all-reduce of gradients in device memory: a reduce-scatter and an all-gather, with the fixed tree's additions.

It runs in rounds (workers/numerics/rounds.py), which start during the last backward pass. The sequence of exchanges
does not depend on when a rank's gradients are complete, so it is the same on all ranks, and each is an all-to-all.
"""

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from workers.collectives.transport import Communicator, Exchange, Parts
from workers.compute.device.arrays import DeviceArray, Value, make_empty
from workers.compute.transport.sums import view_range
from workers.numerics.reduction import Subtree, combine
from workers.numerics.rounds import Piece, RoundTransfers

ROUND_ELEMENTS = 1 << 26
"""The most partial sums that a rank adds in a round, which take 256 MiB of staging memory in float32."""
WINDOW = 4
"""The rounds in flight. Together they cover the gradients of a layer of an 8B model."""

BucketSums = dict[Subtree, DeviceArray]
"""A rank's sums of one bucket, by subtree."""


@dataclass(frozen=True, slots=True)
class _Scatter:
    """A round whose partial sums are under way."""

    transfers: RoundTransfers
    parts: list[BucketSums]
    """All partial sums of each piece that this rank reduces."""
    exchange: Exchange | None


class DeviceAllReduce:
    """One step's all-reduce. `nodes` has the subtrees of each rank, and `sums` gets this rank's as they are complete.

    A bucket's total replaces this rank's first sum of it.
    """

    def __init__(  # noqa: PLR0913
        self,
        communicator: Communicator,
        rank: int,
        nodes: Mapping[int, Sequence[Subtree]],
        rounds: Sequence[RoundTransfers],
        sums: Sequence[BucketSums],
        sizes: Sequence[int],
        dtype: np.dtype[Any],
    ) -> None:
        self._communicator = communicator
        self._rank = rank
        self._nodes = nodes
        self._micro_batch_count = max(end for subtrees in nodes.values() for _, end in subtrees)
        self._waiting = deque(rounds)
        self._sums = sums
        self._sizes = sizes
        self._dtype = dtype
        self._scatters: deque[_Scatter] = deque()
        self._latest: Exchange | None = None
        self._totals: dict[int, DeviceArray] = {}
        self.may_wait = True
        """Whether `advance` may wait for peers. Otherwise it starts only the first WINDOW rounds."""

    @property
    def can_advance(self) -> bool:
        """Whether this rank has all its sums for the next round, and may start it."""
        is_blocked = len(self._scatters) == WINDOW and not self.may_wait
        if is_blocked or not self._waiting:
            return False
        count = len(self._nodes[self._rank])
        pieces = chain(self._waiting[0].sent, self._waiting[0].reduced)
        return all(len(self._sums[piece.bucket]) == count for piece, _ in pieces)

    def advance(self) -> None:
        """Start the rounds that are ready. This waits only for those that an earlier call has started."""
        for _ in range(WINDOW):
            if not self.can_advance:
                return
            if len(self._scatters) == WINDOW:
                self._gather(self._scatters.popleft())
            self._scatters.append(self._scatter(self._waiting.popleft()))

    def finish(self) -> dict[int, DeviceArray]:
        """Complete all rounds, and return the total of each bucket that this rank is a holder of."""
        self.may_wait = True
        while self._waiting:
            assert self.can_advance, "every bucket got every micro-batch"
            self.advance()
        while self._scatters:
            self._gather(self._scatters.popleft())
        if self._latest is not None:
            self._latest.wait()
        return self._totals

    def _scatter(self, transfers: RoundTransfers) -> _Scatter:
        sends = defaultdict[int, list[DeviceArray]](list)
        receives = defaultdict[int, list[DeviceArray]](list)
        for piece, reducer in transfers.sent:
            for part in self._view_sums(piece).values():
                sends[reducer].append(part)
        all_parts = []
        for piece, route in transfers.reduced:
            parts = self._view_sums(piece)
            length = piece.end - piece.begin
            for peer in route.senders:
                for node in self._nodes[peer]:
                    # The first of `parts` is always the memory of the total.
                    parts[node] = make_empty((length,), self._dtype) if parts else self._view_total(piece)
                    receives[peer].append(parts[node])
            all_parts.append(parts)
        max_arrays = transfers.max_reduced * max(map(len, self._nodes.values()))
        return _Scatter(transfers, all_parts, self._start(sends, receives, max_arrays))

    def _gather(self, scatter: _Scatter) -> None:
        if scatter.exchange is not None:
            scatter.exchange.wait()
        for parts in scatter.parts:
            _add_into_first(self._micro_batch_count, parts)
        sends = defaultdict[int, list[DeviceArray]](list)
        receives = defaultdict[int, list[DeviceArray]](list)
        for piece, route in scatter.transfers.reduced:
            total = self._view_total(piece)
            for peer in route.holders:
                sends[peer].append(total)
        for piece, reducer in scatter.transfers.fetched:
            receives[reducer].append(self._view_total(piece))
        self._start(sends, receives, scatter.transfers.max_shared)

    def _view_sums(self, piece: Piece) -> BucketSums:
        return {node: view_range(item, piece.begin, piece.end) for node, item in self._sums[piece.bucket].items()}

    def _view_total(self, piece: Piece) -> DeviceArray:
        bucket = piece.bucket
        if bucket not in self._totals:
            first = next(iter(self._sums[bucket].values()), None)
            self._totals[bucket] = make_empty((self._sizes[bucket],), self._dtype) if first is None else first
        return view_range(self._totals[bucket], piece.begin, piece.end)

    def _start(self, sends: Parts, receives: Parts, max_arrays: int) -> Exchange | None:
        if not max_arrays:
            return None
        self._latest = self._communicator.start(dict(sends), dict(receives), max_arrays)
        return self._latest


def _add_into_first(micro_batch_count: int, parts: BucketSums) -> None:
    first = next(iter(parts.values()))

    def add(left: DeviceArray, right: DeviceArray) -> DeviceArray:
        return add_in_place(right, left) if right is first else add_in_place(left, right)

    combine(micro_batch_count, parts, add)


def add_in_place(total: DeviceArray, value: DeviceArray) -> DeviceArray:
    """Add a value to `total`, whose memory nothing else may use. Only Ascend has these kernels."""
    total.tensor.add_(value.tensor)
    return total


@dataclass(frozen=True, slots=True)
class DirectStages:
    """Transfers of a tied weight's running sum without a relay. This rank is at `stage` of the pipeline `ranks`."""

    communicator: Communicator
    ranks: Sequence[int]
    stage: int

    def move(self, total: Value, source: int, targets: Sequence[int], use: Value | None) -> None:
        """See Move (workers/collectives/tied.py)."""
        if self.stage in targets:
            self._update(total, source, use)
        elif self.stage == source:
            for part in _split(total):
                self.communicator.start({self.ranks[target]: [part] for target in targets}, {}).wait()

    def _update(self, total: Value, source: int, use: Value | None) -> None:
        if use is total:  # the running sum must not overwrite it
            for part in _split(total):
                _add_to(part, self._receive(source, _make_empty_like(part)))
            return
        if self.stage != source:
            for part in _split(total):
                self._receive(source, part)
        if use is not None:
            _add_to(total, use)

    def _receive(self, source: int, into: Value) -> Value:
        self.communicator.start({}, {self.ranks[source]: [into]}).wait()
        return into


def _add_to(total: Value, value: Value) -> None:
    if isinstance(total, DeviceArray):
        assert isinstance(value, DeviceArray)
        add_in_place(total, value)
    else:
        total += value


def _make_empty_like(vector: Value) -> Value:
    return make_empty(vector.shape, vector.dtype) if isinstance(vector, DeviceArray) else np.empty_like(vector)


def _split(vector: Value) -> list[Value]:
    """Return views of at most ROUND_ELEMENTS, which bounds the staging memory."""
    size = vector.size
    if size <= ROUND_ELEMENTS:
        return [vector]
    spans = [(begin, min(begin + ROUND_ELEMENTS, size)) for begin in range(0, size, ROUND_ELEMENTS)]
    return [view_range(vector, *span) if isinstance(vector, DeviceArray) else vector[slice(*span)] for span in spans]
