"""The link between kernels and MindSpore's tape."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import cache, lru_cache, partial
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
from workers.kernels.bindings import CHAIN, Kernels
from workers.memory.heap import SAVED_ACTIVATIONS
from workers.numerics import joining
from workers.numerics.reduction import split

Value = Any
"""A tensor in training, and a NumPy array in decoding or within a fused function."""
Gradients = Sequence[Tensor | None]
Write = Callable[[slice, Array], None]
RECORDER: ContextVar[Callable[["Operation", Sequence[Value]], Value] | None] = ContextVar("recorder", default=None)
"""Within a fused function, it applies the operations on arrays. See fusion.py."""
MAX_VIEWS = 1 << 13
MAX_UNALIGNED_ELEMENTS = 1 << 14
"""Aligning a smaller array, as in decoding, takes longer than it saves."""
MAX_HEAP_ELEMENTS = 1 << 18
"""A tensor from MindSpore's pool takes 50 µs. Smaller ones come from it only in the trace, which measures the pool."""


def read(value: Value) -> Array:
    """Return the memory of a tensor, which the caller must keep alive. A weight stays in its stored type."""
    if not is_tensor(value):
        return np.asarray(value, order="C")
    if not isinstance(value, Parameter):
        return _read_tensor(value)
    return (_read_weight if probe_addresses() else _read_tensor)(get_storage(value))


def is_tensor(value: Value) -> bool:
    """Return whether a value is a tensor. Its metaclass makes `isinstance` slow for other values."""
    return type(value) is not np.ndarray and isinstance(value, Tensor)


def _read_tensor(tensor: Tensor) -> Array:
    if address := probe_addresses() and tensor.is_contiguous() and tensor.data_ptr():
        return _view_memory(address, tensor.shape, tensor.dtype)
    return np.asarray(tensor.asnumpy(), order="C")


def _read_weight(weight: Parameter) -> Array:
    """Keep the view while the weight stays at its address, since MindSpore is slow to give its shape and type."""
    address = weight.data_ptr()
    known = vars(weight).get("muster_view")
    if known is not None and known[0] == address:
        return known[1]  # type: ignore[no-any-return]
    if address and weight.is_contiguous():
        vars(weight)["muster_view"] = address, _read_tensor(weight)
    return _read_tensor(weight)


@cache
def probe_addresses() -> bool:
    """Return whether `data_ptr` locates the elements of a view. It is experimental, and once ignored the offset."""
    matrix = allocate_tensor((2, 3), float32)
    return bool(matrix[1].data_ptr() == matrix.asnumpy()[1].ctypes.data)


@lru_cache(MAX_VIEWS)
def _view_memory(address: int, shape: Shape, dtype: Any) -> Array:
    """Return an array that does not own its memory. With `asnumpy`, small models take a tenth longer."""
    numpy_type = to_numpy_type(dtype)
    size = math.prod(shape) * numpy_type.itemsize
    memory = SimpleNamespace(__array_interface__={"data": (address, False), "shape": (size,), "typestr": "|u1"})
    return np.asarray(memory).view(numpy_type).reshape(shape)


def allocate(shape: Shape, like: Value) -> tuple[Value, Array]:
    """Return a float32 tensor or array with undefined values, and its memory."""
    needs_tensor = is_tensor(like)
    count = math.prod(shape)
    if needs_tensor and (count > MAX_HEAP_ELEMENTS or TILE_SAMPLER.is_sampling):
        tensor = allocate_tensor(shape, float32)
        return tensor, read(tensor)
    array = allocate_aligned(*shape) if count > MAX_UNALIGNED_ELEMENTS else np.empty(shape, np.float32)
    return wrap_array(array) if needs_tensor else array, array


def allocate_temporary(shape: Shape) -> tuple[object, Array]:
    """Return the owner of a float32 array, and the array. A large one from the heap would cause page faults."""
    if math.prod(shape) <= MAX_HEAP_ELEMENTS:
        return allocate(shape, None)
    tensor = allocate_tensor(shape, float32)
    return tensor, read(tensor)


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
        if is_tensor(inputs[0]):
            return _Recorded.apply(self, *inputs)
        record = RECORDER.get()
        return record(self, inputs) if record else self.forward(*inputs)[0]

    def add_micro_batches(self, count: int, write: Write, out: Array, add: Write | None = None) -> None:
        """Write a weight's gradient. `write` computes it for one micro-batch, given its range of the `count` rows.

        `add` adds the same values instead, which saves a pass over memory. A sum in chains needs `select_summed`.
        """
        parts = self.joint.count if self.joint else 1
        size = count // parts

        def write_subtree(begin: int, end: int, total: Array) -> None:
            if end - begin == 1:
                write(slice(begin * size, end * size), total)
                return
            middle = split(begin, end)
            write_subtree(begin, middle, total)
            if add and end - middle == 1:
                add(slice(middle * size, end * size), total)
                return
            _owner, right = allocate_temporary(total.shape)
            write_subtree(middle, end, right)
            total += right

        write_subtree(0, parts, out)

    def select_summed(self, rows: slice, count: int) -> slice | Array:
        """Return those of a micro-batch's rows whose sum has the chains of a separate pass.

        The tensor has `count` rows, one or more for each token. The padding of a joint pass has zero gradients, which
        change no chain's sum. But it moves the rows of later samples, so that further chains would begin at others.
        """
        if self.joint is None or rows.stop - rows.start <= CHAIN:
            return rows
        per_token = count // len(self.joint.is_own)
        is_own = self.joint.is_own[rows.start // per_token : rows.stop // per_token]
        has_moved_rows = (is_own[1:] > is_own[:-1]).any()
        return rows.start + np.flatnonzero(is_own.repeat(per_token)) if has_moved_rows else rows

    def add_row_products(self, left: Array, right: Array, out: Array, kernels: Kernels | None = None) -> None:
        """Write leftᵀ right, for matrices with rows for all tokens."""

        def select(rows: slice) -> tuple[Array, Array]:
            summed = self.select_summed(rows, len(left))
            return left[summed], right[summed]

        self.add_products(len(left), select, out, kernels)

    def add_products(
        self, count: int, select: Callable[[slice], tuple[Array, Array]], out: Array, kernels: Kernels | None = None
    ) -> None:
        """Write the sum of leftᵀ right, for the matrices that `select` returns for each micro-batch."""

        def write(rows: slice, total: Array, *, adds: bool = False) -> None:
            left, right = select(rows)
            (kernels or self.kernels).matmul(left.T, right, total, adds=adds)

        is_one_chain = self.joint and count <= self.joint.count * CHAIN  # further chains would be added one by one
        self.add_micro_batches(count, write, out, partial(write, adds=True) if is_one_chain else None)

    def multiply_rows(self, left: Array, right: Array, weight: Tensor, kernels: Kernels | None = None) -> Tensor:
        """Return leftᵀ right as a weight's gradient."""
        total, memory = self.allocate_gradient(weight)
        self.add_row_products(left, right, memory, kernels)
        return total

    def allocate_gradient(self, weight: Tensor) -> tuple[Tensor, Array]:
        """Like `allocate`. If possible, the memory is where the gradient is accumulated, which saves a copy."""
        place = self.joint.claim_gradient(weight.name) if self.joint and isinstance(weight, Parameter) else None
        return allocate(weight.shape, weight) if place is None else (wrap_array(place), place)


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
        if TILE_SAMPLER.is_sampling:
            _note_saved(saved)
        ctx.save_for_backward(*saved)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Gradients:
        return None, *ctx.operation.backward(gradients, *ctx.saved_tensors)


def _note_saved(saved: Sequence[Tensor | None]) -> None:
    for values in (read(each) for each in saved if is_tensor(each) and not isinstance(each, Parameter)):
        SAVED_ACTIVATIONS.note(values.ctypes.data, values.nbytes, MAX_HEAP_ELEMENTS / max(1, values.size))


@cache
def _intern(flags: tuple[bool, ...]) -> tuple[bool, ...]:
    return flags
