"""All-reduce of device memory, with the additions in the order of the fixed summation tree.

In a reduce-scatter, each rank receives all partial sums of one range of the elements, and adds them on its device. An
all-gather follows. Additions are element-wise, so the result does not depend on the ranges.

Tensor-parallel sums do not use the gradients' all-reduce, which overwrites its input, launches more kernels, and always
takes two exchanges.
"""

import operator
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, repeat

from mindspore import mint

from workers.collectives.transport import Communicator, Exchange
from workers.compute.device.arrays import DeviceArray, make_empty
from workers.numerics.flat_buffer import slices
from workers.numerics.reduction import Subtree, combine, split

Sums = Sequence[DeviceArray]
"""A tensor's sums over each subtree of one rank."""
Places = Mapping[int, DeviceArray]
"""By rank: the view of a gathered tensor that gets its part."""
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
    max_unsplit_bytes: int = MAX_UNSPLIT_BYTES

    @property
    def peers(self) -> list[int]:
        """The other ranks."""
        return [peer for peer in self.nodes if peer != self.rank]

    def splits(self, size: int, largest: int) -> bool:
        """Return whether a tensor of `size` bytes needs two exchanges. For two sums, one has the same traffic."""
        is_pair = [*map(len, self.nodes.values())] == [1, 1]
        return not is_pair and size > max(self.max_unsplit_bytes, MAX_UNSPLIT_SHARE * largest / len(self.nodes))


class _Reduction:
    """One tensor's memory in a reduction. Each rank adds as many elements as `sizes` says, or without them all."""

    def __init__(self, tree: SumTree, sums: Sums, sizes: Sequence[int] = ()) -> None:
        self._tree = tree
        self.sizes = sizes
        vectors = [*map(_flatten, sums)]
        columns = zip(*(split_rows(each, sizes) for each in vectors), strict=True) if sizes else repeat(vectors)
        self._sends = dict(zip(tree.nodes, columns, strict=False))
        self._length = self._sends[tree.rank][0].size
        self._own = dict(zip(tree.nodes[tree.rank], self.list_sends(tree.rank), strict=True))
        self._stacks: dict[Subtree, DeviceArray] = {}
        """By subtree: its partial sums, ordered so that adding the halves adds siblings."""
        self._rows: dict[Subtree, DeviceArray] = {}
        for root, rows in _plan_stacks(tree.count, frozenset(chain(*tree.nodes.values()))):
            stack = self._own[root] if root in self._own else make_empty((len(rows) * self._length,), sums[0].dtype)
            self._stacks[root] = stack
            self._rows.update(zip(rows, split_rows(stack, [self._length] * len(rows)), strict=True))

    def list_sends(self, peer: int) -> list[DeviceArray]:
        """Return this rank's partial sums of the elements that a rank adds."""
        return [*self._sends[peer]]

    def list_receives(self, peer: int) -> list[DeviceArray]:
        """Return the memory for a peer's partial sums."""
        return [self._rows[node] for node in self._tree.nodes[peer]]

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
            stack = operator.add(*split_rows(stack, [size // 2] * 2))
        return stack


def _start_reductions(tree: SumTree, reductions: Sequence[_Reduction]) -> Exchange:
    """Begin to exchange the partial sums. Work that this does not need is launched afterwards, so that they overlap."""
    sends = {peer: [item for each in reductions for item in each.list_sends(peer)] for peer in tree.peers}
    receives = {peer: [item for each in reductions for item in each.list_receives(peer)] for peer in tree.peers}
    exchange = tree.communicator.start(sends, receives, len(reductions) * max(map(len, tree.nodes.values())))
    for each in reductions:
        each.stack_own()
    return exchange


def _start_gathers(communicator: Communicator, rank: int, parts: Sequence[tuple[DeviceArray, Places]]) -> Exchange:
    """Begin to copy each of this rank's arrays to its place on all ranks."""
    peers = [peer for peer in parts[0][1] if peer != rank]
    receives = {peer: [places[peer] for _, places in parts] for peer in peers}
    exchange = communicator.start(dict.fromkeys(peers, tuple(own for own, _ in parts)), receives, len(parts))
    for own, places in parts:
        places[rank][...] = own
    return exchange


def reduce_scatter(tree: SumTree, sums: Sums, sizes: Sequence[int]) -> DeviceArray:
    """Return this rank's elements of the total as a vector. `sizes` has the number of each rank's."""
    reduction = _Reduction(tree, sums, sizes)
    _start_reductions(tree, [reduction]).wait()
    return reduction.add()


def all_gather(communicator: Communicator, rank: int, own: DeviceArray, rows: Mapping[int, int]) -> DeviceArray:
    """Return the rows of all ranks, given their numbers by rank."""
    whole = make_empty((sum(rows.values()), *own.shape[1:]), own.dtype)
    places = dict(zip(rows, split_rows(whole, [*rows.values()]), strict=True))
    _start_gathers(communicator, rank, [(own, places)]).wait()
    return whole


class AllReduce:
    """An all-reduce of several tensors in at most two exchanges. Creating it starts the first."""

    def __init__(self, tree: SumTree, tensors: Sequence[Sums]) -> None:
        self._tree = tree
        self._totals = [_flatten(sums[0]) for sums in tensors]
        largest = max(each.nbytes for each in self._totals)
        self._reductions: dict[int, _Reduction] = {}
        for index, vector in enumerate(self._totals):
            bounds = slices(vector.size, len(tree.nodes)) if tree.splits(vector.nbytes, largest) else ()
            if vector.size:
                self._reductions[index] = _Reduction(tree, tensors[index], [end - begin for begin, end in bounds])
        self._exchange = _start_reductions(tree, [*self._reductions.values()]) if self._reductions else None

    def add(self) -> None:
        """Wait for the partial sums, add them, and start the all-gather."""
        tree = self._tree
        self._wait()
        parts = []
        for index, each in self._reductions.items():
            if each.sizes:
                self._totals[index] = make_empty((sum(each.sizes),), self._totals[index].dtype)
                parts.append(
                    (each.add(), dict(zip(tree.nodes, split_rows(self._totals[index], each.sizes), strict=True)))
                )
        if parts:
            self._exchange = _start_gathers(tree.communicator, tree.rank, parts)
        for index, each in self._reductions.items():
            if not each.sizes:
                self._totals[index] = each.add()

    def finish(self) -> list[DeviceArray]:
        """Wait for the all-gather, and return each tensor's total as a vector."""
        self._wait()
        return self._totals

    def _wait(self) -> None:
        if self._exchange is not None:
            self._exchange.wait()
            self._exchange = None


def split_rows(array: DeviceArray, sizes: Sequence[int]) -> list[DeviceArray]:
    """Return views of an array's consecutive rows, with one operator and no kernel."""
    return [array] if len(sizes) == 1 else [*map(DeviceArray, mint.split(array.tensor, sizes))]


def join_rows(arrays: Sequence[DeviceArray]) -> DeviceArray:
    """Return the only array, or a copy of the rows of all."""
    return arrays[0] if len(arrays) == 1 else DeviceArray(mint.cat([each.tensor for each in arrays]))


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
