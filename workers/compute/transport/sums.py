"""Reduce-scatter and all-gather of device memory, with the additions in the order of the fixed summation tree.

Each rank receives all partial sums of one range of the elements, and adds them on its device. Additions are
element-wise, so the result does not depend on the ranges. Each phase has a start and a finish, between which the
caller may compute.
"""

import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain
from typing import Any

import numpy as np
from mindspore import mint

from workers.collectives.transport import Communicator, Exchange, Parts
from workers.compute.device.arrays import DeviceArray, make_empty
from workers.numerics.flat_buffer import slices
from workers.numerics.reduction import Subtree, combine, split

Add = Callable[[DeviceArray, DeviceArray], DeviceArray]
Cuts = Mapping[int, tuple[int, int]]
"""By rank: the elements [begin, end) that it adds. Either they are disjoint, or every rank has all elements."""
MAX_UNSPLIT_BYTES = 1 << 16
"""Up to this size, a second exchange takes longer than sending everything to every rank."""
MIN_STACKED_ROWS = 8
"""Stacking copies the rank's own partial sum, so fewer rows would save no kernel."""


@dataclass(slots=True)
class ReduceScatter:
    """A reduce-scatter in progress."""

    exchange: Exchange | None
    count: int
    length: int
    stacks: dict[Subtree, DeviceArray]
    """By subtree: its partial sums of `length` elements each, ordered so that adding the halves adds siblings."""

    def finish(self, add: Add = operator.add) -> DeviceArray:
        """Wait for the partial sums, and return the total of this rank's elements. `add` must be element-wise."""
        if self.exchange is not None:
            self.exchange.wait()
        if self.length == 0:
            return self.stacks.popitem()[1]
        return combine(self.count, {node: self._fold(self.stacks.pop(node), add) for node in [*self.stacks]}, add)

    def _fold(self, stack: DeviceArray, add: Add) -> DeviceArray:
        while (size := stack.size) > self.length:
            stack = add(view_range(stack, 0, size // 2), view_range(stack, size // 2, size))
        return stack


@dataclass(slots=True)
class AllGather:
    """An all-gather in progress."""

    exchange: Exchange | None
    total: DeviceArray

    def finish(self) -> DeviceArray:
        """Wait for all ranks' elements, and return them."""
        if self.exchange is not None:
            self.exchange.wait()
        return self.total


@dataclass(frozen=True, slots=True)
class SumTree:
    """A summation tree with `count` leaves, as one of the ranks that hold its `nodes` sees it."""

    communicator: Communicator
    rank: int
    count: int
    nodes: Mapping[int, Sequence[Subtree]]
    """By rank: the subtrees of which it has the sums. All ranks list the ranks in the same order."""

    def choose_cuts(self, size: int, itemsize: int) -> Cuts:
        """Split `size` elements, unless a single exchange is faster or has no more traffic."""
        is_pair = [*map(len, self.nodes.values())] == [1, 1]
        if is_pair or size * itemsize <= MAX_UNSPLIT_BYTES:
            return dict.fromkeys(self.nodes, (0, size))
        return self.split_cuts(size)

    def split_cuts(self, size: int) -> Cuts:
        """Split `size` elements evenly."""
        return dict(zip(self.nodes, slices(size, len(self.nodes)), strict=True))

    def start_reduce_scatter(self, sums: Sequence[DeviceArray], cuts: Cuts, dtype: np.dtype[Any]) -> ReduceScatter:
        """Start to exchange partial sums. `sums` has one for each subtree of this rank, and must not change."""
        begin, end = cuts[self.rank]
        length = end - begin
        vectors = [*map(_flatten, sums)]
        own = {node: view_range(item, begin, end) for node, item in zip(self.nodes[self.rank], vectors, strict=True)}
        stacks = {}
        places = {}
        for root, rows in _plan_stacks(self.count, frozenset(chain(*self.nodes.values()))):
            stacks[root] = own[root] if root in own else make_empty((len(rows) * length,), dtype)
            for index, node in enumerate(rows):
                places[node] = view_range(stacks[root], index * length, (index + 1) * length)
        sends = {peer: [view_range(item, *cuts[peer]) for item in vectors] for peer in self._list_peers()}
        receives = {peer: [places[node] for node in self.nodes[peer]] for peer in self._list_peers()}
        exchange = self._start(sends, receives)
        for node in own.keys() - stacks.keys() if length else ():  # after the start, so that it overlaps the transfer
            places[node][...] = own[node]
        return ReduceScatter(exchange, self.count, length, stacks)

    def start_all_gather(self, part: DeviceArray, cuts: Cuts, into: DeviceArray | None = None) -> AllGather:
        """Start to gather each rank's `part`, into a new vector by default."""
        is_whole = len(set(cuts.values())) == 1
        if is_whole and into is None:
            return AllGather(None, part)
        if into is None:
            into = make_empty((max(end for _, end in cuts.values()),), part.dtype)
        peers = [] if is_whole else self._list_peers()
        receives = {peer: [view_range(into, *cuts[peer])] for peer in peers}
        exchange = self._start({peer: [part] for peer in peers}, receives)
        if part.size:
            view_range(into, *cuts[self.rank])[...] = part
        return AllGather(exchange, into)

    def _list_peers(self) -> list[int]:
        return [peer for peer in self.nodes if peer != self.rank]

    def _start(self, sends: Parts, receives: Parts) -> Exchange | None:
        sends = _drop_empty(sends)
        receives = _drop_empty(receives)
        return self.communicator.start(sends, receives) if sends or receives else None


def view_range(array: DeviceArray, begin: int, end: int) -> DeviceArray:
    """Return a vector that aliases the elements [begin, end) of an array. No kernel runs."""
    vector = _flatten(array)
    if end - begin == vector.size:
        return vector
    if begin == end:
        return make_empty((0,), array.dtype)
    return DeviceArray(mint.narrow(vector.tensor, 0, begin, end - begin))


def _flatten(array: DeviceArray) -> DeviceArray:
    return array if array.tensor.ndim == 1 else DeviceArray(array.tensor.view(array.size))


def _drop_empty(parts: Parts) -> Parts:
    return {peer: kept for peer, items in parts.items() if (kept := [item for item in items if item.size])}


@lru_cache(maxsize=1024)
def _plan_stacks(count: int, nodes: frozenset[Subtree]) -> tuple[tuple[Subtree, list[Subtree]], ...]:
    """Group the nodes into subtrees that take one addition per level. Return each with its rows."""

    def within(root: Subtree) -> Iterator[tuple[Subtree, list[Subtree]]]:
        rows = _order_rows(root, nodes)
        if root in nodes or len(rows) >= MIN_STACKED_ROWS:
            yield root, rows
        else:
            yield from within((root[0], split(*root)))
            yield from within((split(*root), root[1]))

    return tuple(within((0, count)))


def _order_rows(root: Subtree, nodes: Collection[Subtree]) -> list[Subtree]:
    """Return the nodes below `root` in bit-reversed order, or [] if their depths differ."""
    if root in nodes:
        return [root]
    left = _order_rows((root[0], split(*root)), nodes)
    right = _order_rows((split(*root), root[1]), nodes)
    return [*chain(*zip(left, right, strict=True))] if len(left) == len(right) else []
