"""Elementwise functions and sums along an axis, for routers, gates and losses. MindSpore's depend on the CPU."""

from collections.abc import Sequence

import numpy as np
from mindspore import Tensor

from workers.kernels.arrays import Array
from workers.kernels.bindings import Kernels

from .tape import Gradients, Operation, Value, allocate, read


class Elementwise(Operation):
    """Applies one of the kernels' FUNCTIONS."""

    def __init__(self, kernels: Kernels, name: str) -> None:
        super().__init__(kernels)
        self._name = name

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Apply the function to each element, and save x."""
        x = read(inputs[0])
        y, memory = allocate(x.shape, inputs[0])
        self.kernels.apply_function(self._name, x, memory)
        return y, inputs

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Multiply the gradient by the function's derivative at x."""
        x = read(saved[0])
        d_x, memory = allocate(x.shape, gradients[0])
        self.kernels.differentiate_function(self._name, x, read(gradients[0]), memory)
        return [d_x]


class Softmax(Operation):
    """Returns the softmax of each row."""

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward. It saves its input, because a saved output would refer to its own node."""
        return self._compute(inputs[0])[0], inputs

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Recompute the softmax y, and return y × (dy - sum(dy × y)) for each row."""
        d_x, memory = self._compute(saved[0])
        d_y = read(gradients[0])
        memory *= d_y - add_along(self.kernels, d_y * memory, 1)
        return [d_x]

    def _compute(self, x: Value) -> tuple[Value, Array]:
        y, memory = allocate(x.shape, x)
        memory[...] = read(x)
        self.kernels.softmax(memory)
        return y, memory


class Resize(Operation):
    """Sums an axis to a `size` of 1, or repeats an axis of size 1. Each is the gradient of the other."""

    def __init__(self, kernels: Kernels, axis: int, size: int) -> None:
        super().__init__(kernels)
        self._axis = axis
        self._size = size

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Sum or repeat the axis, and note its original size."""
        self._input_size = inputs[0].shape[self._axis]
        return self._resize(inputs[0], self._size), ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Resize the gradient to the input's size: repeat it after a sum, and sum it after a repetition."""
        return [self._resize(gradients[0], self._input_size)]

    def _resize(self, x: Value, size: int) -> Value:
        values = read(x)
        y, memory = allocate((*values.shape[: self._axis], size, *values.shape[self._axis + 1 :]), x)
        memory[...] = add_along(self.kernels, values, self._axis) if size == 1 else values
        return y


def add_along(kernels: Kernels, x: Array, axis: int) -> Array:
    """Return the sums along an axis, which is kept. They are a product with ones, and have its order of additions."""
    terms = np.moveaxis(x, axis, 0)
    sums = np.empty((1, *terms.shape[1:]), np.float32)
    kernels.in_fp32.matmul(np.ones((1, len(terms)), np.float32), terms.reshape(len(terms), -1), sums.reshape(1, -1))
    return np.moveaxis(sums, 0, axis)
