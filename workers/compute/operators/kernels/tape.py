"""The link between kernels and MindSpore's tape. Kernels write to tensors from its pool, which memory estimates see."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, lru_cache
from types import SimpleNamespace
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, float32

from workers.compute.cells.half_storage import get_storage
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import allocate_tensor, to_numpy_type
from workers.compute.internals import autograd
from workers.kernels.arrays import Array, Shape, allocate_aligned

Value = Any
"""A tensor in training, and a NumPy array in decoding."""
Gradients = Sequence[Tensor | None]
MAX_VIEWS = 1 << 13
SAMPLES = ContextVar("samples", default=1)
"""The number of samples in the present micro-batch."""


@contextmanager
def counting_samples(count: int) -> Iterator[None]:
    """Set SAMPLES within the context."""
    token = SAMPLES.set(count)
    try:
        yield
    finally:
        SAMPLES.reset(token)


def read(value: Value) -> Array:
    """Return the memory of a tensor, which the caller must keep alive. A weight stays in its stored type."""
    if not isinstance(value, Tensor):
        return value  # type: ignore[no-any-return]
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
    value = allocate_tensor(shape, float32) if isinstance(like, Tensor) else allocate_aligned(*shape)
    return value, read(value)


def copy_to_tensor(values: Array) -> Tensor:
    """Return a float32 tensor."""
    tensor = allocate_tensor(values.shape, float32)
    read(tensor)[...] = values
    return tensor


class Operation(ABC):
    """One call of an operator. It reads its weights again in the backward pass, because ZeRO-3 moves them."""

    wanted: Sequence[bool] = ()
    """For each input, whether it needs a gradient. It is empty in decoding."""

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
