"""Projections: x Wᵀ with a bias and a LoRA adapter, and with one weight for each group of rows."""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
from mindspore import Tensor

from workers.kernels.arrays import Array
from workers.kernels.bindings import Kernels, Rows
from workers.numerics.joining import JointPass

from .tape import Gradients, Operation, Value, allocate, copy_to_tensor, read


class Projection(NamedTuple):
    """x Wᵀ + bias + scale × B A x. Only the weight is required."""

    weight: Value
    bias: Value = None
    a: Value = None
    b: Value = None
    dropped: Value = None
    """The adapter's input, if dropout has changed it."""
    scale: float = 1.0


FIELDS = len(Projection._fields)


class RowSelection:
    """The rows that the projections of a joint pass compute. Each micro-batch has its own gradients of a shared row."""

    def __init__(self, joint: JointPass) -> None:
        is_first = joint.sources == np.arange(len(joint.sources))
        self.forward = Rows(joint.is_needed & is_first)
        self.backward = Rows(joint.is_needed)
        self.unneeded = _list_runs(np.flatnonzero(~joint.is_needed))
        copies = np.flatnonzero(joint.is_needed & ~is_first)
        self.copies = _list_runs(copies, joint.sources[copies])

    def clear_unneeded(self, x: Array) -> None:
        """Give zeros to the rows that no projection computes."""
        for (rows,) in self.unneeded:
            x[rows] = 0


def _list_runs(*indexes: Array) -> list[tuple[slice, ...]]:
    """Divide equally long vectors of indexes into slices, which NumPy copies without a temporary array."""
    begins = np.flatnonzero((np.diff(indexes, prepend=-2) != 1).any(0)).tolist()
    runs = pairwise([*begins, len(indexes[0])])
    return [tuple(slice(int(each[begin]), int(each[end - 1]) + 1) for each in indexes) for begin, end in runs]


_select_rows = lru_cache(1)(RowSelection)


def multiply(kernels: Kernels, a: Array, b: Array, like: Value) -> tuple[Value, Array]:
    """Return a @ b, and its memory, which is valid only while the product exists."""
    product, memory = allocate((len(a), b.shape[1]), like)
    kernels.matmul(a, b, memory)
    return product, memory


class Linear(Operation):
    """Projects one input in several ways. Its inputs are x, and the fields of each `Projection`.

    `select` returns the kernels for a weight or an adapter's factors, so that each can have its own precision.
    """

    def __init__(
        self, kernels: Kernels, projections: Sequence[Projection], select: Callable[..., Kernels] | None = None
    ) -> None:
        super().__init__(kernels)
        self._select = select or (lambda *weights: kernels)
        self._projections = projections
        self._rows = _select_rows(self.joint) if self.joint else None

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward. It saves x if a weight's gradient needs that, and each adapter's A x."""
        x = inputs[0]
        values = read(x)
        outputs = []
        saved = [x if any(self.wanted[1:]) else None]
        for each in self._projections:
            y, memory = self._multiply(self._select(each.weight), values, read(each.weight).T, x)
            outputs.append(y)
            if each.bias is not None:
                memory += read(each.bias)
            saved.append(None if each.a is None else self._add_update(each, values, memory, x))
        return tuple(outputs), saved

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradient of x, summed over the projections in order, and those of each projection's fields."""
        x, *reduced = saved
        like = gradients[0]
        shape = len(read(like)), self._projections[0].weight.shape[1]
        d_x, memory = allocate(shape, like) if self.wanted[0] else (None, None)
        if memory is not None and self._rows:
            self._rows.clear_unneeded(memory)
        needed = self._rows.backward if self._rows else None
        results = [d_x]
        for index, (each, d_y) in enumerate(zip(self._projections, map(read, gradients), strict=True)):
            wanted = Projection(*self.wanted[1 + index * FIELDS :][:FIELDS])
            kernels = self._select(each.weight)
            if memory is not None:
                kernels.matmul(d_y, read(each.weight), memory, adds=index > 0, rows=needed)
            d_weight = self.multiply_rows(d_y, read(x), each.weight, kernels) if wanted.weight else None
            d_bias = self._add_rows(d_y) if wanted.bias else None
            adapter = () if each.a is None else self._differentiate_update(each, wanted, d_y, memory, x, reduced[index])
            results += Projection(d_weight, d_bias, *adapter, scale=None)  # type: ignore[arg-type,misc]
        return results

    def _multiply(self, kernels: Kernels, x: Array, weight: Array, like: Value) -> tuple[Value, Array]:
        if (rows := self._rows) is None:
            return multiply(kernels, x, weight, like)
        y, memory = allocate((len(x), weight.shape[1]), like)
        kernels.matmul(x, weight, memory, rows=rows.forward)
        for copies, originals in rows.copies:
            memory[copies] = memory[originals]
        rows.clear_unneeded(memory)
        return y, memory

    def _add_rows(self, x: Array) -> Tensor:
        """Return a bias's gradient. It is a sum, so bf16 does not round its terms."""
        ones = np.ones((len(x), 1), np.float32)
        total = np.empty((1, x.shape[1]), np.float32)
        self.add_row_products(ones, x, total, self.kernels.in_fp32)
        return copy_to_tensor(total[0])

    def _add_update(self, projection: Projection, x: Array, y: Array, like: Value) -> Value:
        """Add the adapter's update to y, and return its scaled A x."""
        source = x if projection.dropped is None else read(projection.dropped)
        kernels = self._select(projection.a, projection.b)
        reduced, memory = multiply(kernels, source, read(projection.a).T, like)
        memory *= np.float32(projection.scale)
        kernels.matmul(memory, read(projection.b).T, y, adds=True)
        return reduced

    def _differentiate_update(  # noqa: PLR0913
        self, projection: Projection, wanted: Projection, d_y: Array, d_x: Array | None, x: Tensor, reduced: Tensor
    ) -> Gradients:
        """Return the gradients of A, B and the input after dropout. Without dropout, add to `d_x`."""
        a = read(projection.a)
        source = x if projection.dropped is None else projection.dropped
        kernels = self._select(projection.a, projection.b)
        d_reduced = multiply(kernels, d_y, read(projection.b), None)[1]
        d_reduced *= np.float32(projection.scale)
        if projection.dropped is None and d_x is not None:
            kernels.matmul(d_reduced, a, d_x, adds=True)
        return (
            self.multiply_rows(d_reduced, read(source), projection.a, kernels) if wanted.a else None,
            self.multiply_rows(d_y, read(reduced), projection.b, kernels) if wanted.b else None,
            multiply(kernels, d_reduced, a, reduced)[0] if wanted.dropped else None,
        )


class GroupedProduct(Operation):
    """Its inputs are x and the weights. Rows after the last group give zeros."""

    def __init__(self, kernels: Kernels, weights: Sequence[Value], sizes: Sequence[int]) -> None:
        super().__init__(kernels)
        self._weights = weights
        self._sizes = sizes

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Multiply each group of rows by its transposed weight. It saves x if a weight's gradient is wanted."""
        x = inputs[0]
        return self._multiply_groups(x, is_transposed=True), [x] if any(self.wanted[1:]) else []

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradient of x, and that of each wanted weight from the rows of its group."""
        [gradient] = gradients
        results = [self._multiply_groups(gradient, is_transposed=False) if self.wanted[0] else None]
        d_y = read(gradient)
        x = read(saved[0]) if saved else d_y
        for is_wanted, rows in zip(self.wanted[1:], self._list_groups(), strict=True):
            results.append(multiply(self.kernels, d_y[rows].T, x[rows], gradient)[0] if is_wanted else None)
        return results

    def _list_groups(self) -> Iterator[slice]:
        return (slice(*bounds) for bounds in pairwise(accumulate(self._sizes, initial=0)))

    def _multiply_groups(self, x: Value, *, is_transposed: bool) -> Value:
        values = read(x)
        result, memory = allocate((len(values), self._weights[0].shape[0 if is_transposed else 1]), x)
        memory[sum(self._sizes) :] = 0
        for weight, rows in zip(map(read, self._weights), self._list_groups(), strict=True):
            self.kernels.matmul(values[rows], weight.T if is_transposed else weight, memory[rows])
        return result
