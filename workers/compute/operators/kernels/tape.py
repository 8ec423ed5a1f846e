"""The link between kernels and MindSpore's tape."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from types import SimpleNamespace
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, float32

from workers.compute.cells.half_storage import get_storage
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import allocate_tensor, to_numpy_type, wrap_array
from workers.compute.internals import autograd
from workers.compute.operators.tiles import TILE_SAMPLER
from workers.kernels.arrays import Array, Shape, allocate_aligned
from workers.kernels.bindings import Kernels
from workers.numerics import joining
from workers.numerics.reduction import split

Value = Any
"""A tensor in training, and a NumPy array in decoding."""
Gradients = Sequence[Tensor | None]
MAX_VIEWS = 1 << 13
MAX_UNALIGNED_ELEMENTS = 1 << 14
"""Aligning a smaller array, as in decoding, takes longer than it saves."""
MAX_HEAP_ELEMENTS = 1 << 18
"""A tensor from MindSpore's pool takes 50 µs. Smaller ones come from it only in the trace, which measures the pool."""


def read(value: Value) -> Array:
    """Return the memory of a tensor, which the caller must keep alive. A weight stays in its stored type."""
    if not isinstance(value, Tensor):
        return np.asarray(value, order="C")
    stored = get_storage(value) if isinstance(value, Parameter) else value
    if address := stored.is_contiguous() and stored.data_ptr():
        return _view_memory(address, stored.shape, stored.dtype)
    return np.asarray(stored.asnumpy(), order="C")


@lru_cache(MAX_VIEWS)
def _view_memory(address: int, shape: Shape, dtype: Any) -> Array:
    """Return an array that does not own its memory. With `asnumpy`, small models take a tenth longer."""
    numpy_type = to_numpy_type(dtype)
    size = math.prod(shape) * numpy_type.itemsize
    memory = SimpleNamespace(__array_interface__={"data": (address, False), "shape": (size,), "typestr": "|u1"})
    return np.asarray(memory).view(numpy_type).reshape(shape)


def allocate(shape: Shape, like: Value) -> tuple[Value, Array]:
    """Return a float32 tensor or array with undefined values, and its memory."""
    is_tensor = isinstance(like, Tensor)
    count = math.prod(shape)
    if is_tensor and (count > MAX_HEAP_ELEMENTS or TILE_SAMPLER.is_sampling):
        tensor = allocate_tensor(shape, float32)
        return tensor, read(tensor)
    array = allocate_aligned(*shape) if count > MAX_UNALIGNED_ELEMENTS else np.empty(shape, np.float32)
    return wrap_array(array) if is_tensor else array, array


def copy_to_tensor(values: Array) -> Tensor:
    """Return a float32 tensor."""
    tensor = allocate_tensor(values.shape, float32)
    read(tensor)[...] = values
    return tensor


class Operation(ABC):
    """One call of an operator. It reads its weights again in the backward pass, because ZeRO-3 moves them."""

    wanted: Sequence[bool] = ()
    """For each input, whether it needs a gradient. It is empty in decoding."""

    def __init__(self, kernels: Kernels) -> None:
        self.kernels = kernels
        self.joint = joining.PRESENT.get()

    @abstractmethod
    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Return the output or a tuple of outputs, and the tensors that the backward pass needs."""

    @abstractmethod
    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradient of each input that is `wanted`, given that of each output."""

    def apply(self, *inputs: Value) -> Value:
        """Return the output. Tensors are recorded on the tape."""
        if not isinstance(inputs[0], Tensor):
            return self.forward(*inputs)[0]
        return _Recorded.apply(self, *inputs)

    def add_micro_batches(self, count: int, write: Callable[[slice, Array], None], out: Array) -> None:
        """Write a weight's gradient. `write` computes it for one micro-batch, given its range of the `count` rows."""
        parts = self.joint.count if self.joint else 1
        size = count // parts

        def add_subtree(begin: int, end: int, total: Array) -> None:
            if end - begin == 1:
                write(slice(begin * size, end * size), total)
                return
            middle = split(begin, end)
            add_subtree(begin, middle, total)
            add_subtree(middle, end, right := allocate_aligned(*total.shape))
            total += right

        add_subtree(0, parts, out)

    def multiply_rows(self, left: Array, right: Array, like: Tensor) -> Tensor:
        """Return leftᵀ right as a weight's gradient."""
        total, memory = allocate((left.shape[1], right.shape[1]), like)
        self.add_micro_batches(len(left), lambda rows, out: self.kernels.matmul(left[rows].T, right[rows], out), memory)
        return total


class _Recorded(autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(ctx: Any, operation: Operation, *inputs: Tensor) -> Tensor:
        flags = _intern(ctx.needs_input_grad)  # MindSpore never frees this tuple
        ctx.needs_input_grad = flags
        # The startup trace tracks frozen weights too.
        pairs = zip(inputs, flags[1:], strict=True)
        operation.wanted = [flag and (not isinstance(x, Parameter) or needs_gradient(x)) for x, flag in pairs]
        ctx.operation = operation
        output, saved = operation.forward(*inputs)
        ctx.save_for_backward(*saved)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Gradients:
        return None, *ctx.operation.backward(gradients, *ctx.saved_tensors)


@cache
def _intern(flags: tuple[bool, ...]) -> tuple[bool, ...]:
    return flags
