"""The sum of a round's values of a gradient that is too large to be received from all ranks at once.

Receiving it from one rank after another would use one link of the owner's device. Instead, all ranks send the same
piece together, and the owner adds the pieces in the order of the fixed tree. Additions are element-wise, so the bits
are those of adding whole tensors. On CPUs, pieces bound the owner's memory in the same way.
"""

from collections.abc import Callable, Sequence

import numpy as np

from workers.compute.device.arrays import DeviceArray, Value, make_empty
from workers.compute.transport.sums import view_range
from workers.numerics.reduction import Subtree, combine_below, merges_after
from workers.numerics.state import Array


class PiecewiseSum:
    """Forms the sums of the subtrees `nodes`, and passes each to `push`. Pieces must come in order."""

    def __init__(
        self, shape: tuple[int, ...], nodes: Sequence[Subtree], push: Callable[[Subtree, DeviceArray], None]
    ) -> None:
        self._shape = shape
        self._nodes = nodes
        self._push = push
        self._pieces: dict[Subtree, DeviceArray] = {}
        self._totals: dict[Subtree, DeviceArray] = {}

    def add(self, begin: int, micro_batch: int, piece: Value) -> None:
        """Take a micro-batch's elements from `begin` on."""
        assert isinstance(piece, DeviceArray)
        self._pieces[micro_batch, micro_batch + 1] = piece
        if micro_batch + 1 < self._nodes[-1][1]:
            return
        end = begin + piece.size
        for node in self._nodes:
            if begin == 0:
                self._totals[node] = make_empty(self._shape, np.float32)
            total = self._totals[node]
            view_range(total, begin, end)[...] = _to_float32(combine_below(node, self._pieces, _add))
            if end == total.size:
                self._push(node, self._totals.pop(node))
        self._pieces.clear()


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
