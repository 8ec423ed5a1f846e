"""The sum of a round's values of a gradient that is too large to be received from all ranks at once.

Receiving it from one rank after another would use one link of the owner's device. Instead, all ranks send the same
piece together, and the owner adds the pieces in the order of the fixed tree. Additions are element-wise, so the bits
are those of adding whole tensors. On CPUs, pieces bound the owner's memory in the same way.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np

from workers.compute.device.arrays import DeviceArray, Value, make_empty
from workers.compute.transport.sums import view_range
from workers.numerics.reduction import Subtree, merges_after
from workers.numerics.state import Array


class DeviceSums(Protocol):
    """The part of `DeviceAccumulator` that takes the finished sums."""

    def push_subtree(self, name: str, subtree: Subtree, total: DeviceArray) -> None:
        """Accumulate the sum of a slot's next micro-batches."""

    def pop_group_sum(self, name: str) -> DeviceArray:
        """Remove the running sum of a slot's incomplete accumulation group."""


class PiecewiseSum:
    """Forms a round's sums of the slot `name` (see `cover_round`), and passes them on. Pieces must come in order."""

    def __init__(
        self, name: str, shape: tuple[int, ...], nodes: Sequence[Subtree], group_size: int, sums: DeviceSums
    ) -> None:
        self._name = name
        self._shape = shape
        self._nodes = nodes
        self._group_size = group_size
        self._sums = sums
        self._pieces: dict[int, DeviceArray] = {}
        self._totals: dict[Subtree, DeviceArray] = {}

    def add(self, begin: int, micro_batch: int, piece: Value) -> None:
        """Take a micro-batch's elements from `begin` on."""
        assert isinstance(piece, DeviceArray)
        self._pieces[micro_batch] = piece
        if micro_batch + 1 < self._nodes[-1][1]:
            return
        end = begin + piece.size
        for node in self._nodes:
            if begin == 0:
                self._totals[node] = self._create_total(node)
            total = self._totals[node]
            self._sum_pieces(node, view_range(total, begin, end))
            if end == total.size:
                self._sums.push_subtree(self._name, node, self._totals.pop(node))
        self._pieces.clear()

    def _continues_group(self, node: Subtree) -> bool:
        return node[0] not in self._pieces

    def _create_total(self, node: Subtree) -> DeviceArray:
        if self._continues_group(node):
            return self._sums.pop_group_sum(self._name)
        return make_empty(self._shape, np.float32)

    def _sum_pieces(self, node: Subtree, total: DeviceArray) -> None:
        stack = [total] if self._continues_group(node) else []
        for micro_batch in sorted(self._pieces.keys() & range(*node)):
            stack.append(self._pieces[micro_batch])
            for _ in range(merges_after(node, micro_batch, self._group_size)):
                stack[-2:] = [_add(*stack[-2:])]
        total[...] = _to_float32(stack.pop())


def _add(left: DeviceArray, right: DeviceArray) -> DeviceArray:
    return _to_float32(left) + _to_float32(right)


def _to_float32(value: DeviceArray) -> DeviceArray:
    return value.astype(np.float32, copy=False)


class HostSum:
    """Adds one subtree's vectors in place, and passes on their total. It leaves this rank's `own` vector unchanged."""

    def __init__(self, node: Subtree, own: Array | None, push: Callable[[Array], None]) -> None:
        self._node = node
        self._own = own
        self._push = push
        self._stack: list[Array] = []

    def add(self, micro_batch: int, value: Value) -> None:
        """Take the next micro-batch's vector."""
        assert not isinstance(value, DeviceArray)
        for _ in range(merges_after(self._node, micro_batch)):
            left = self._stack.pop()
            value = np.add(left, value, out=value if left is self._own else left)
        if micro_batch == self._node[1] - 1:
            self._push(value)
        else:
            self._stack.append(value)
