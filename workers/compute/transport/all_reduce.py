"""The all-reduce of gradients in device memory: a reduce-scatter and an all-gather, with the fixed tree's additions.

It runs in rounds (workers/numerics/rounds.py), which start during the last backward pass. The sequence of exchanges
does not depend on when a rank's gradients are complete, so it is the same on all ranks, and each is an all-to-all.

With ZeRO-3 and several replicas, only the first rounds overlap the backward pass, because a wait could deadlock two
groups.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from workers.collectives.transport import Communicator, Exchange, Parts
from workers.compute.device.arrays import DeviceArray, Value, make_empty
from workers.compute.transport.sums import view_range
from workers.numerics.reduction import Subtree, combine_below
from workers.numerics.rounds import BucketRange, Level, RoundTransfers

ROUND_ELEMENTS = 1 << 26
"""The most partial sums that a rank adds in a round, which take 256 MiB of staging memory in float32."""
WINDOW = 4
"""The rounds in flight. Together they cover the gradients of a layer of an 8B model."""
LANE_WINDOW = 2
"""Those of a lane, each of which covers several rounds of a block."""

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
    """One step's all-reduce in one level. `sums` gets the sums of this rank's subtrees as they are complete.

    A bucket's total replaces this rank's first sum of it, and the others are removed once they are under way.
    """

    def __init__(
        self, communicator: Communicator, level: Level, sums: Sequence[BucketSums], dtype: np.dtype[Any]
    ) -> None:
        self._communicator = communicator
        self._level = level
        self._waiting = deque(level.rounds)
        self._sums = sums
        self._dtype = dtype
        self._scatters: deque[_Scatter] = deque()
        self._latest: Exchange | None = None
        self._totals: dict[int, DeviceArray] = {}
        self.window = WINDOW
        self.may_wait = True
        """Whether `advance` may wait for peers. Otherwise it starts only the first `window` rounds."""

    @property
    def can_advance(self) -> bool:
        """Whether this rank has all its sums for the next round, and may start it."""
        is_blocked = len(self._scatters) == self.window and not self.may_wait
        if is_blocked or not self._waiting:
            return False
        count = len(self._level.nodes[self._level.rank])
        pieces = chain(self._waiting[0].sent, self._waiting[0].reduced)
        return all(len(self._sums[piece.bucket]) == count for piece, _ in pieces)

    def advance(self) -> None:
        """Start the rounds that are ready. This waits only for those that an earlier call has started."""
        for _ in range(self.window):
            if not self.can_advance:
                return
            if len(self._scatters) == self.window:
                self._reduce(self._scatters.popleft())
            self._scatters.append(self._scatter(self._waiting.popleft()))

    def finish(self) -> dict[int, DeviceArray]:
        """Complete all rounds, and return the total of each bucket that this rank is a holder of."""
        self._reduce_all()
        if self._latest is not None:
            self._latest.wait()
        return self._totals

    def _reduce_all(self) -> None:
        self.may_wait = True
        while self._waiting:
            assert self.can_advance, "every bucket got every micro-batch"
            self.advance()
        while self._scatters:
            self._reduce(self._scatters.popleft())

    def _scatter(self, transfers: RoundTransfers) -> _Scatter:
        nodes = self._level.nodes
        sends = defaultdict[int, list[DeviceArray]](list)
        receives = defaultdict[int, list[DeviceArray]](list)
        for piece, reducer in transfers.sent:
            parts = self._view_sums(piece)
            for node in nodes[self._level.rank]:
                sends[reducer].append(parts[node])
        all_parts = []
        for piece, route in transfers.reduced:
            parts = self._view_sums(piece)
            length = piece.end - piece.begin
            for peer in route.senders:
                for node in nodes[peer]:
                    # The first of `parts` is always the memory of the total.
                    parts[node] = make_empty((length,), self._dtype) if parts else self._view_total(piece)
                    receives[peer].append(parts[node])
            all_parts.append(parts)
        self._release_sums(transfers)
        max_arrays = transfers.max_reduced * max(map(len, nodes.values()))
        return _Scatter(transfers, all_parts, self._start(sends, receives, max_arrays))

    def _release_sums(self, transfers: RoundTransfers) -> None:
        """Leave the sums of the buckets that end in this round to their views, so that they are freed with it."""
        for piece, _ in chain(transfers.sent, transfers.reduced):
            sums = self._sums[piece.bucket]
            while piece.end == self._level.sizes[piece.bucket] and len(sums) > 1:
                sums.popitem()

    def _reduce(self, scatter: _Scatter) -> None:
        if scatter.exchange is not None:
            scatter.exchange.wait()
        self._pass_on(scatter.transfers, [_add_into_first(self._level.roots, parts) for parts in scatter.parts])

    def _pass_on(self, transfers: RoundTransfers, sums: Sequence[BucketSums]) -> None:
        """Continue with the sums of the pieces that this rank has reduced. With one level, they are the totals."""
        self._gather(transfers)

    def _gather(self, transfers: RoundTransfers) -> None:
        sends = defaultdict[int, list[DeviceArray]](list)
        receives = defaultdict[int, list[DeviceArray]](list)
        for piece, route in transfers.reduced:
            total = self._view_total(piece)
            for peer in route.holders:
                sends[peer].append(total)
        for piece, reducer in transfers.fetched:
            receives[reducer].append(self._view_total(piece))
        self._start(sends, receives, transfers.max_shared)

    def _view_sums(self, piece: BucketRange) -> BucketSums:
        return {node: view_range(item, piece.begin, piece.end) for node, item in self._sums[piece.bucket].items()}

    def _view_total(self, piece: BucketRange) -> DeviceArray:
        bucket = piece.bucket
        if bucket not in self._totals:
            first = next(iter(self._sums[bucket].values()), None)
            self._totals[bucket] = make_empty((self._level.sizes[bucket],), self._dtype) if first is None else first
        return view_range(self._totals[bucket], piece.begin, piece.end)

    def _start(self, sends: Parts, receives: Parts, max_arrays: int) -> Exchange | None:
        if not max_arrays or len(self._level.nodes) == 1:
            return None
        self._latest = self._communicator.start(dict(sends), dict(receives), max_arrays)
        return self._latest


class TwoLevelAllReduce(DeviceAllReduce):
    """The all-reduce of a block, whose sums pass through that of the rank's lane. See `plan_two_levels`.

    The block all-gathers only at the end. Its lanes finish their pieces in different rounds, but its ranks must start
    their exchanges in one order. A lane's ranks wait for each other only after the same round of their blocks.
    """

    def __init__(
        self,
        communicators: tuple[Communicator, Communicator],
        levels: tuple[Level, Level | None],
        sums: Sequence[BucketSums],
        dtype: np.dtype[Any],
    ) -> None:
        block, lane = levels
        super().__init__(communicators[0], block, sums, dtype)
        self._pieces = [piece for transfers in block.rounds for piece, _ in transfers.reduced]
        self._lane_sums: list[BucketSums] = [{} for _ in self._pieces]
        self._unfilled = iter(self._lane_sums)
        self._ungathered: deque[RoundTransfers] = deque()
        self._lane = None if lane is None else DeviceAllReduce(communicators[1], lane, self._lane_sums, dtype)
        if self._lane is not None:
            self._lane.window = LANE_WINDOW

    def finish(self) -> dict[int, DeviceArray]:
        """Complete the rounds of both levels, and return the total of each bucket that this rank holds."""
        self._reduce_all()
        self._finish_lane()
        while self._ungathered:
            self._gather(self._ungathered.popleft())
        totals = super().finish()
        for piece in self._pieces:
            if self._level.rank not in piece.holders:
                totals.pop(piece.bucket, None)
        return totals

    def _pass_on(self, transfers: RoundTransfers, sums: Sequence[BucketSums]) -> None:
        self._ungathered.append(transfers)
        for each in sums:
            next(self._unfilled).update(each)
        while self._lane is not None and self._lane.can_advance:
            self._lane.advance()

    def _finish_lane(self) -> None:
        totals = {} if self._lane is None else self._lane.finish()
        if not self._level.roots:  # without micro-batches in the block, the lane had no sums to overwrite
            for index, total in totals.items():
                self._view_total(self._pieces[index])[...] = total
        # Their views would keep the 16-bit totals while the caller converts them.
        self._lane = None
        for sums in self._lane_sums:
            sums.clear()


def _add_into_first(roots: Sequence[Subtree], parts: BucketSums) -> BucketSums:
    """Return the sum of each root. The first is in the memory of the first of the `parts`."""
    first = next(iter(parts.values()), None)

    def add(left: DeviceArray, right: DeviceArray) -> DeviceArray:
        return add_in_place(right, left) if right is first else add_in_place(left, right)

    sums = {root: combine_below(root, parts, add) for root in roots}
    return dict(sorted(sums.items(), key=lambda item: item[1] is not first))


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
