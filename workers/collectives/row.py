"""How do the ranks of one replica add what the parts of a cell give, in the middle of a compiled graph?

`Row.add` is called by MindSpore. An exception there would leave the process unable to run
any graph again. So a lost peer is only noted, the rest of the graph computes with zeros, and `raise_trouble` does so
afterwards: the step is dropped then, as any other. It must not know cells.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import accumulate, count, pairwise
from statistics import mean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.collectives.port import Group, Parcel
from workers.errors import WireError
from workers.numerics.flat_buffer import LINE, Floats, aligned_zeros
from workers.numerics.reduction import Subtree, combine, cover
from workers.numerics.sampling import deal, deal_by
from workers.wire.activity import Activity, ActivityPage

Array = NDArray[Any]


class Row:
    """The ranks that share the parts of the same cells. Before the first generation the others' parts give zero.

    `zeros`: makes memory that the peers may read. `speeds`: how fast each rank is beside the others, unless all are
    alike: a faster one holds more parts.
    """

    def __init__(
        self,
        ranks: int = 1,
        place: int = 0,
        zeros: Callable[[int], Floats] = aligned_zeros,
        speeds: tuple[int, ...] = (),
    ) -> None:
        self.ranks = ranks
        self.place = place
        self.zeros = zeros
        self._speeds = speeds
        self._held = list[tuple[int, int]]()
        """Of each cell that was asked for, how many parts this rank holds, and how many there are."""
        self.sums = count()
        """Numbers for the sums of a network, the same on all ranks, since all build it alike."""
        self._group: Group | None = None
        self._page: ActivityPage | None = None
        self._peers: Mapping[int, int] = {}
        """The rank in the generation of each other place in the row."""
        self._trouble: Exception | None = None
        self._lent = [zeros(0), zeros(0)]
        """What peers read, in turns: a slower one may still read what the exchange before lent."""
        self._inbox: dict[int, Floats] = {}
        self.seconds = 0.0
        """How long this rank has added with the others, and waited for them."""

    def parts(self, parts: int) -> tuple[int, int]:
        """Return which parts [begin, end) of a cell with so many this rank holds."""
        begin, end = _dealt(parts, self.ranks, self._speeds)[self.place]
        self._held.append((end - begin, parts))
        return begin, end

    @property
    def load(self) -> float:
        """The share of all parts that this rank holds."""
        return mean(mine / parts for mine, parts in self._held) if self._held else 1 / self.ranks

    @property
    def most(self) -> int:
        """So many ranks can share the parts of all cells; 1 if there are no parts."""
        return min((parts for _, parts in self._held), default=1)

    def _subtrees(self, parts: int, place: int) -> tuple[Subtree, ...]:
        """Return the subtrees of parts that a rank of the row holds."""
        return cover(parts, *_dealt(parts, self.ranks, self._speeds)[place])

    def enter(self, group: Group, ranks: Sequence[int], page: ActivityPage) -> None:
        """Take part in a generation, in which these ranks are the row."""
        self._group, self._page, self._trouble = group, page, None
        self._peers = {place: rank for place, rank in enumerate(ranks) if place != self.place}

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Within, the others' parts give zero."""
        group, self._group = self._group, None
        try:
            yield
        finally:
            self._group = group

    def raise_trouble(self) -> None:
        """Raise what happened while a graph ran."""
        if self._trouble is not None:
            trouble, self._trouble = self._trouble, None
            raise trouble

    def add(self, number: int, parts: int, *sums: Array) -> Array:
        """Return sum `number` over all `parts`, given those of this rank's subtrees. It never raises."""
        mine = dict(zip(self._subtrees(parts, self.place), sums, strict=True))
        if self._group is None or self._page is None:
            return _total([*mine.values()])
        if self._trouble is None:
            began = time.perf_counter()
            try:
                with self._page.within(Activity.SEND):  # if a peer hangs, this rank is seen waiting for it
                    return self._exchange(self._group, number, parts, mine)
            except Exception as error:  # noqa: BLE001 - see above
                self._trouble = error
            finally:
                self.seconds += time.perf_counter() - began
        return np.zeros_like(sums[0])

    def _exchange(self, group: Group, number: int, parts: int, mine: Mapping[Subtree, Array]) -> Array:
        like, header = next(iter(mine.values())), str(number).encode()
        nodes = {rank: self._subtrees(parts, place) for place, rank in self._peers.items()}
        incoming = {rank: self._places(rank, len(theirs), like.nbytes) for rank, theirs in nodes.items()}
        came = group.exchange(dict.fromkeys(incoming, Parcel(header, self._lend([*mine.values()]))), incoming)
        added = dict(mine)
        for rank, arrival in came.items():
            if arrival.header != header:
                raise WireError(f"rank {rank} adds sum {arrival.header.decode()}, and this rank sum {number}")
            for node, buffer in zip(nodes[rank], arrival.buffers, strict=True):
                added[node] = np.frombuffer(buffer, like.dtype).reshape(like.shape)
        total = combine(parts, added, np.add)
        group.confirm()
        return total

    def _lend(self, sums: Sequence[Array]) -> list[memoryview]:
        """Copy the sums to where peers may read them."""
        self._lent.reverse()
        self._lent[0] = _grown(self._lent[0], len(sums), sums[0].nbytes, self.zeros)
        lent = _cut(self._lent[0], len(sums), sums[0].nbytes)
        for view, value in zip(lent, sums, strict=True):
            np.frombuffer(view, value.dtype)[:] = value.reshape(-1)
        return lent

    def _places(self, rank: int, count: int, size: int) -> list[memoryview]:
        """Return the buffers that receive a peer's sums, if these are not read in the peer's memory."""
        known = self._inbox.get(rank, np.empty(0, np.float32))
        self._inbox[rank] = _grown(known, count, size, lambda floats: np.empty(floats, np.float32))
        return _cut(self._inbox[rank], count, size)


@lru_cache(maxsize=1024)
def _dealt(parts: int, ranks: int, speeds: tuple[int, ...]) -> tuple[tuple[int, int], ...]:
    """Return which parts each rank of a row holds. Each sum asks for it anew."""
    if not speeds:
        return deal(parts, ranks)
    return tuple(pairwise(accumulate(deal_by(parts, [1 / speed for speed in speeds]), initial=0)))


def _grown(buffer: Floats, count: int, size: int, make: Callable[[int], Floats]) -> Floats:
    """Return a buffer for `count` arrays of `size` bytes: the given one if it is large enough, else one to spare."""
    needed = count * _stride(size)
    return buffer if len(buffer) >= needed else make(1 << (needed - 1).bit_length())


def _cut(buffer: Floats, count: int, size: int) -> list[memoryview]:
    view, stride = memoryview(buffer.data).cast("B"), 4 * _stride(size)
    return [view[index * stride : index * stride + size] for index in range(count)]


def _stride(size: int) -> int:
    """Return how many floats take so many bytes, up to the next 64-byte border."""
    return -(-size // 64) * LINE


def _total(sums: Sequence[Array]) -> Array:
    total = np.array(sums[0])
    for value in sums[1:]:
        total += value
    return total
