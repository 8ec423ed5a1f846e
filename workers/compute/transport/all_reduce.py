"""The all-reduce of gradients in device memory: a reduce-scatter and an all-gather, with the fixed tree's additions.

It runs in rounds (workers/numerics/rounds.py), which start during the last backward pass. The sequence of exchanges
does not depend on when a rank's gradients are complete, so it is the same on all ranks.
"""

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.collectives.tied import TiedWeight
from workers.collectives.transport import Communicator, Exchange, Parts
from workers.compute.device.arrays import DeviceArray, Value, make_empty
from workers.compute.transport.sums import view_range
from workers.numerics.reduction import Subtree, combine
from workers.numerics.rounds import Piece, Round

ROUND_ELEMENTS = 1 << 26
"""The most partial sums that a rank adds in a round, which take 256 MiB of staging memory in float32."""
WINDOW = 4
"""The rounds in flight. Together they cover the gradients of a layer of an 8B model."""

BucketSums = dict[Subtree, DeviceArray]
"""A rank's sums of one bucket, by subtree."""


@dataclass(frozen=True, slots=True)
class _Scatter:
    """A round whose partial sums are under way."""

    pieces: Round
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
        rounds: Sequence[Round],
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
        if len(self._scatters) == WINDOW and not self.may_wait:
            return False
        count = len(self._nodes[self._rank])
        return bool(self._waiting) and all(len(self._sums[piece.bucket]) == count for piece in self._waiting[0])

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

    def _scatter(self, pieces: Round) -> _Scatter:
        sends = defaultdict[int, list[DeviceArray]](list)
        receives = defaultdict[int, list[DeviceArray]](list)
        all_parts = []
        for piece in pieces:
            parts = {node: view_range(item, piece.begin, piece.end) for node, item in self._sums[piece.bucket].items()}
            if piece.reducer != self._rank:
                for part in parts.values():
                    sends[piece.reducer].append(part)
                continue
            for peer, nodes in self._nodes.items():
                for node in nodes if peer != self._rank else ():
                    # The first of `parts` is always the memory of the total.
                    is_first = not parts
                    length = piece.end - piece.begin
                    parts[node] = self._view_total(piece) if is_first else make_empty((length,), self._dtype)
                    receives[peer].append(parts[node])
            all_parts.append(parts)
        return _Scatter(pieces, all_parts, self._start(sends, receives))

    def _gather(self, scatter: _Scatter) -> None:
        if scatter.exchange is not None:
            scatter.exchange.wait()
        for parts in scatter.parts:
            _add_into_first(self._micro_batch_count, parts)
        sends = defaultdict[int, list[DeviceArray]](list)
        receives = defaultdict[int, list[DeviceArray]](list)
        for piece in scatter.pieces:
            if self._rank not in piece.holders:
                continue
            total = self._view_total(piece)
            if piece.reducer != self._rank:
                receives[piece.reducer].append(total)
                continue
            for peer in piece.holders:
                if peer != self._rank:
                    sends[peer].append(total)
        self._start(sends, receives)

    def _view_total(self, piece: Piece) -> DeviceArray:
        bucket = piece.bucket
        if bucket not in self._totals:
            first = next(iter(self._sums[bucket].values()), None)
            self._totals[bucket] = make_empty((self._sizes[bucket],), self._dtype) if first is None else first
        return view_range(self._totals[bucket], piece.begin, piece.end)

    def _start(self, sends: Parts, receives: Parts) -> Exchange | None:
        if not (sends or receives):
            return None
        self._latest = self._communicator.start(dict(sends), dict(receives))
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


def sum_tied_directly(
    communicator: Communicator, ranks: Sequence[int], stage: int, weight: TiedWeight, local: Mapping[str, Value]
) -> None:
    """Write a tied weight's total to its first vector in `local`, in the order of workers/collectives/tied.py.

    `ranks` is the pipeline, in which this rank is at `stage`. Only the ranks that hold the weight take part.
    """
    size = next((value.size for value in local.values()), 0)
    last = weight.uses[-1][1]
    others = sorted({holder for _, holder in weight.uses + weight.copies} - {last})
    for begin in range(0, size, ROUND_ELEMENTS):
        parts = {name: _cut(value, begin, min(begin + ROUND_ELEMENTS, size)) for name, value in local.items()}
        total = next(iter(parts.values()))
        source = weight.uses[0][1]
        for name, target in weight.uses[1:]:
            if source == stage != target:
                communicator.start({ranks[target]: [total]}, {}).wait()
            elif target == stage:
                _add_use(communicator, None if source == stage else ranks[source], parts[name], total)
            source = target
        if stage != last:
            communicator.start({}, {ranks[last]: [total]}).wait()
        elif others:
            communicator.start({ranks[holder]: [total] for holder in others}, {}).wait()


def _add_use(communicator: Communicator, peer: int | None, use: Value, total: Value) -> None:
    """Add a use's gradient to the running sum in `total`, which first arrives from `peer`, if there is one."""
    if peer is not None and use is total:
        use = make_empty(total.shape, total.dtype) if isinstance(total, DeviceArray) else np.empty_like(total)
        communicator.start({}, {peer: [use]}).wait()
    elif peer is not None:
        communicator.start({}, {peer: [total]}).wait()
    if isinstance(total, DeviceArray):
        assert isinstance(use, DeviceArray)
        add_in_place(total, use)
    else:
        total += use


def _cut(vector: Value, begin: int, end: int) -> Value:
    return view_range(vector, begin, end) if isinstance(vector, DeviceArray) else vector[begin:end]
