"""All-reduce of device memory, with the additions in the order of the fixed summation tree.

In a reduce-scatter, each rank receives all partial sums of one range of the elements, and adds them on its device. An
all-gather follows. Additions are element-wise, so the result does not depend on the ranges.
"""

import operator
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain

from mindspore import mint

from workers.collectives.transport import Communicator, Exchange
from workers.compute.device.arrays import DeviceArray, make_empty
from workers.numerics.flat_buffer import slices
from workers.numerics.reduction import Subtree, combine, split

Sums = Sequence[DeviceArray]
"""A tensor's sums over each subtree of one rank."""
MAX_UNSPLIT_BYTES = 1 << 16
"""Up to this size, a second exchange takes longer than sending everything to every rank."""
MAX_UNSPLIT_SHARE = 1 / 8
"""A tensor is not split either if all ranks' copies together have at most this share of the largest one's size."""
MIN_STACKED_ROWS = 8
"""Stacking copies the rank's own partial sum, so fewer rows would save no kernel."""


@dataclass(frozen=True, slots=True)
class SumTree:
    """A summation tree with `count` leaves, as one of the ranks that hold its `nodes` sees it."""

    communicator: Communicator
    rank: int
    count: int
    nodes: Mapping[int, Sequence[Subtree]]
    """By rank: the subtrees of which it has the sums. All ranks list the ranks in the same order."""

    @property
    def peers(self) -> list[int]:
        """The other ranks."""
        return [peer for peer in self.nodes if peer != self.rank]

    def splits(self, size: int, largest: int) -> bool:
        """Return whether a tensor of `size` bytes needs two exchanges. For two sums, one has the same traffic."""
        is_pair = [*map(len, self.nodes.values())] == [1, 1]
        return not is_pair and size > max(MAX_UNSPLIT_BYTES, MAX_UNSPLIT_SHARE * largest / len(self.nodes))


class _Reduction:
    """One tensor's memory in an all-reduce. Unless it `is_split`, every rank adds all elements."""

    def __init__(self, tree: SumTree, sums: Sums, *, is_split: bool) -> None:
        self._tree = tree
        self._sums = [*map(_flatten, sums)]
        self.is_split = is_split
        size = sums[0].size
        bounds = slices(size, len(tree.nodes)) if is_split else [(0, size)] * len(tree.nodes)
        self._cuts = dict(zip(tree.nodes, bounds, strict=True))
        """By rank: the elements [begin, end) that it adds."""
        begin, end = self._cuts[tree.rank]
        self._length = end - begin
        self._own = dict(zip(tree.nodes[tree.rank], self.list_sends(tree.rank), strict=True))
        self._stacks: dict[Subtree, DeviceArray] = {}
        """By subtree: its partial sums, ordered so that adding the halves adds siblings."""
        self._rows: dict[Subtree, DeviceArray] = {}
        for root, rows in _plan_stacks(tree.count, frozenset(chain(*tree.nodes.values()))):
            stack = self._own[root] if root in self._own else make_empty((len(rows) * self._length,), sums[0].dtype)
            self._stacks[root] = stack
            for index, node in enumerate(rows):
                self._rows[node] = view_range(stack, index * self._length, (index + 1) * self._length)
        self.total = make_empty((size,), sums[0].dtype) if is_split else self._sums[0]

    def list_sends(self, peer: int) -> list[DeviceArray]:
        """Return this rank's partial sums of the elements that a rank adds."""
        return [view_range(item, *self._cuts[peer]) for item in self._sums]

    def list_receives(self, peer: int) -> list[DeviceArray]:
        """Return the memory for a peer's partial sums."""
        return [self._rows[node] for node in self._tree.nodes[peer]]

    def view_total(self, rank: int) -> DeviceArray:
        """Return the elements of the total that a rank adds."""
        return view_range(self.total, *self._cuts[rank])

    def stack_own(self) -> None:
        """Copy this rank's partial sums into the stacks that they belong to."""
        for node in self._own.keys() - self._stacks.keys():
            self._rows[node][...] = self._own[node]

    def add(self) -> DeviceArray:
        """Return the sum of this rank's elements, and free the partial sums."""
        self._rows.clear()
        sums = {node: self._fold(self._stacks.pop(node)) for node in [*self._stacks]}
        return combine(self._tree.count, sums, operator.add)

    def _fold(self, stack: DeviceArray) -> DeviceArray:
        while (size := stack.size) > self._length:
            stack = view_range(stack, 0, size // 2) + view_range(stack, size // 2, size)
        return stack


class AllReduce:
    """An all-reduce of several tensors in at most two exchanges. Creating it starts the first.

    Work that an exchange does not need is launched after its start, so that the two overlap.
    """

    def __init__(self, tree: SumTree, tensors: Sequence[Sums]) -> None:
        self._tree = tree
        largest = max(sums[0].nbytes for sums in tensors)
        self._all = [_Reduction(tree, sums, is_split=tree.splits(sums[0].nbytes, largest)) for sums in tensors]
        self._nonempty = [each for each in self._all if each.total.size]
        sends = {peer: [item for each in self._nonempty for item in each.list_sends(peer)] for peer in tree.peers}
        receives = {peer: [item for each in self._nonempty for item in each.list_receives(peer)] for peer in tree.peers}
        max_arrays = len(self._nonempty) * max(map(len, tree.nodes.values()))
        self._exchange: Exchange | None = tree.communicator.start(sends, receives, max_arrays) if max_arrays else None
        for each in self._nonempty:
            each.stack_own()

    def add(self) -> None:
        """Wait for the partial sums, add them, and start the all-gather."""
        tree = self._tree
        self._wait()
        parts = {each: each.add() for each in self._nonempty if each.is_split}
        if parts:
            receives = {peer: [each.view_total(peer) for each in parts] for peer in tree.peers}
            sends = dict.fromkeys(tree.peers, (*parts.values(),))
            self._exchange = tree.communicator.start(sends, receives, len(parts))
        for each in self._nonempty:
            if each.is_split:
                each.view_total(tree.rank)[...] = parts[each]
            else:
                each.total = each.add()

    def finish(self) -> list[DeviceArray]:
        """Wait for the all-gather, and return each tensor's total as a vector."""
        self._wait()
        return [each.total for each in self._all]

    def _wait(self) -> None:
        if self._exchange is not None:
            self._exchange.wait()
            self._exchange = None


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
