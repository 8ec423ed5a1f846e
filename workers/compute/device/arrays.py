"""Tensor values in host or device memory, and the only copies between the two.

In the in-place mode, a value is a NumPy array that aliases a tensor. In the copying mode, it is a `DeviceArray`, which
has NumPy's interface for the few operations that Muster needs but cannot be read as host memory. `upload` and
`download` move the bytes, and `LINK` counts them. See docs/decisions/runtime.md.

Waits for a copy or an update also wait for an event. `mindspore.runtime.synchronize` only logs a failed wait, after
which a buffer would hold stale values.
"""

import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache
from types import EllipsisType
from typing import Any, Never, TypeAlias

import mindspore as ms
import numpy as np
import xxhash
from mindspore import Tensor, mint, ops

from workers.common.wire.devices import TRANSFER_MODE_VARIABLES
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.interface import get_target
from workers.compute.device.pinned import MAX_PINNED_BYTES, PinnedBuffer, create_pinned_buffer
from workers.compute.device.runtime import is_cpu_target, is_graph_mode
from workers.compute.internals.runtime import share_memory
from workers.compute.internals.scalar_leak import patch_scalar_leak
from workers.numerics.state import Array

log = logging.getLogger(__name__)

MAX_QUEUED_BYTES = 1 << 18
"""Without pinned memory, an upload up to this size is left to MindSpore's dispatch queue."""
MAX_STAGED_BYTES = 1 << 24
"""Mapped memory is uploaded in pieces of this size."""
wrap_array = getattr(Tensor, "from_numpy", ms.from_numpy)
_read_tensor = Tensor.asnumpy
"""MindSpore's own functions. `wrap_array` gives a host tensor, which an accelerator copies if an operator reads it.

`ms.from_numpy` is the fallback, because in 2.10 it calls the method that `set_copying` replaces.
"""
_add = ops.Add()
_assign = ops.Assign()
_subtract = ops.Sub()
_multiply = ops.Mul()
_cast = ops.Cast()
_not_equal = ops.NotEqual()


@dataclass(slots=True)
class DeviceLink:
    """This process's transfer mode, and the total bytes that it has copied in each direction."""

    is_copying: bool = False
    uploaded: int = 0
    downloaded: int = 0
    waited_seconds: float = 0.0
    """The total time of all threads' waits for the device."""
    publish_wait: Callable[[], AbstractContextManager[object]] = nullcontext
    """A rank shows each wait to hang detection."""
    wait_for_peers: Callable[[], None] | None = None
    """Set while the compute stream may wait for transfers. See `settle`."""

    def settle(self) -> None:
        """Wait until the compute stream depends on no peer. Unlike a wait within MindSpore, this sees a lost one."""
        if (wait := self.wait_for_peers) is not None:
            wait()

    @contextmanager
    def awaiting(self, *, settles: bool = True) -> Iterator[None]:
        """Enclose a wait for the device, or without `settles` only for the launches."""
        began = time.perf_counter()
        if settles:
            self.settle()
        with self.publish_wait():
            yield
        seconds = time.perf_counter() - began
        self.waited_seconds += seconds


LINK = DeviceLink()


class DeviceArray:
    """A contiguous tensor in device memory, outside the autograd tape. Operators run on the device."""

    __slots__ = ("tensor",)
    __array_ufunc__ = None

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    def __array__(self, *args: Any, **kwargs: Any) -> Never:
        raise TypeError("NumPy cannot access device memory; call to_host first")

    @property
    def shape(self) -> tuple[int, ...]:
        """The length of each dimension."""
        return tuple(self.tensor.shape)

    @property
    def dtype(self) -> np.dtype[Any]:
        """The element type, as a NumPy type."""
        return to_numpy_type(self.tensor.dtype)

    @property
    def size(self) -> int:
        """The number of elements."""
        return int(self.tensor.size)

    @property
    def nbytes(self) -> int:
        """The size in bytes."""
        return int(self.tensor.nbytes)

    def astype(self, dtype: Any, copy: bool = True) -> "DeviceArray":
        """Convert to a NumPy type."""
        if self.dtype == dtype:
            return self.copy() if copy else self
        return DeviceArray(_cast(self.tensor, _to_mindspore_type(np.dtype(dtype))))

    def copy(self) -> "DeviceArray":
        """Return a copy in device memory."""
        copy = _allocate(self.shape, self.tensor.dtype)
        copy[...] = self
        return copy

    def item(self) -> Any:
        """Download the only element."""
        return to_host(self).item()

    def __getitem__(self, index: int) -> "DeviceArray":
        return DeviceArray(self.tensor[index])

    def __setitem__(self, everything: EllipsisType, value: "Value") -> None:
        """Overwrite all elements with a value of the same shape and type."""
        if isinstance(value, DeviceArray):
            copy_tensor(self.tensor, value.tensor)
            return
        LINK.uploaded += value.nbytes
        if value.nbytes <= MAX_PINNED_BYTES and (buffer := _open_pinned_buffer()) is not None:
            staged = _stage(buffer, value.shape, value.dtype)
            staged[...] = value
            self.tensor.copy_(wrap_array(staged), non_blocking=True)
        elif value.nbytes <= MAX_QUEUED_BYTES:  # the caller may reuse the array at once
            copy_tensor(self.tensor, wrap_array(value.copy()))
        elif _is_on_heap(value):
            _copy_and_wait(self.tensor, value)
        # Ascend's driver is reported to spin forever on file-backed pages that are not resident.
        elif value.nbytes > MAX_STAGED_BYTES and value.flags.c_contiguous and _can_write_slices(is_graph_mode()):
            _copy_in_pieces(self.tensor, value, MAX_STAGED_BYTES // value.itemsize)
        else:
            _copy_and_wait(self.tensor, value.copy())

    def __add__(self, other: "Value") -> "DeviceArray":
        return DeviceArray(_add(self.tensor, _get_tensor(other)))

    def __sub__(self, other: "Value") -> "DeviceArray":
        subtract = mint.sub if get_target() == "Ascend" else _subtract  # CANN would compile `ops.Sub` for each shape
        return DeviceArray(subtract(self.tensor, _get_tensor(other)))

    def __mul__(self, other: "Value") -> "DeviceArray":
        return DeviceArray(_multiply(self.tensor, _get_tensor(other)))


class BorrowedArray(DeviceArray):
    """Read-only placeholder or generated values. They take device memory only if an operator reads them."""

    __slots__ = ()


Value: TypeAlias = Array | DeviceArray


def select_transfer_mode() -> None:
    """Select the copying mode on accelerators, or if the environment asks for it."""
    set_copying(not is_cpu_target() or "copied" in map(os.environ.get, TRANSFER_MODE_VARIABLES))


def set_copying(is_copying: bool) -> None:
    """Set the mode. On a CPU, copying also removes MindSpore's aliasing, so code that relies on it fails there too."""
    if is_copying == LINK.is_copying:
        return
    LINK.is_copying = is_copying
    if is_cpu_target():
        patch_scalar_leak()  # graph mode now runs single operators too
        Tensor.asnumpy = download if is_copying else _read_tensor
        Tensor.from_numpy = staticmethod(_wrap_copy if is_copying else wrap_array)


def _wrap_copy(array: Any) -> Tensor:
    tensor = wrap_array(array.copy() if isinstance(array, np.ndarray) else array)
    LINK.uploaded += tensor.nbytes
    return tensor


def upload(array: Array) -> DeviceArray:
    """Copy an array to new device memory."""
    value = _allocate(array.shape, _to_mindspore_type(array.dtype))
    value[...] = array
    return value


def copy_tensor(target: Tensor, source: Tensor) -> None:
    """Overwrite a tensor's memory with a tensor of the same shape and type."""
    if get_target() != "GPU":
        target.copy_(source)
    elif _is_on_host(target):  # an operator would write to a copy in device memory
        np.copyto(_read_tensor(target), _read_tensor(source))
    else:  # MindSpore has no `copy_` for GPUs
        _assign(target, source)


@cache
def _open_pinned_buffer() -> PinnedBuffer | None:
    """Return the staging buffer of the default stream."""
    return create_pinned_buffer()


def _stage(buffer: PinnedBuffer, shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array:
    """Return pinned memory for an upload. This waits for the device only when the buffer is full."""
    if not buffer.has_space(math.prod(shape) * dtype.itemsize):
        _drain(buffer, [])
    return buffer.take(shape, dtype)


def upload_scaled(arrays: Sequence[Array], factor: np.float32) -> list[Tensor]:
    """Return float32 arrays times a factor. On an NPU, small ones share an upload and a multiplication."""
    scalar = None if factor == 1 else upload(np.array(factor, np.float32))

    def scale(value: DeviceArray) -> Tensor:
        return value.tensor if scalar is None else (value * scalar).tensor

    buffer = None if is_graph_mode() else _open_pinned_buffer()  # a graph would copy each view
    tensors = []
    for bucket in _split_into_buckets(arrays):
        if buffer is None or len(bucket) == 1:
            tensors += [scale(upload(array)) for array in bucket]
            continue
        parts = mint.split(scale(_upload_concatenated(bucket, buffer)), [array.size for array in bucket])
        tensors += [part.view(array.shape) for part, array in zip(parts, bucket, strict=True)]
    return tensors


def _split_into_buckets(arrays: Sequence[Array]) -> Iterator[list[Array]]:
    """Yield runs of arrays that have at most MAX_PINNED_BYTES together, and each larger array alone."""
    bucket: list[Array] = []
    size = 0
    for array in arrays:
        if bucket and size + array.nbytes > MAX_PINNED_BYTES:
            yield bucket
            bucket = []
            size = 0
        bucket.append(array)
        size += array.nbytes
    if bucket:
        yield bucket


def _upload_concatenated(arrays: Sequence[Array], buffer: PinnedBuffer) -> DeviceArray:
    staged = _stage(buffer, (sum(array.size for array in arrays),), arrays[0].dtype)
    np.concatenate(arrays, axis=None, out=staged)
    LINK.uploaded += staged.nbytes
    value = _allocate(staged.shape, _to_mindspore_type(staged.dtype))
    value.tensor.copy_(wrap_array(staged), non_blocking=True)
    return value


def _is_on_heap(array: Array) -> bool:
    """Return whether NumPy allocated an array's memory. Other memory may map a file or be shared."""
    if isinstance(array.base, np.ndarray):
        return _is_on_heap(array.base)
    return array.flags.owndata


def _copy_and_wait(tensor: Tensor, array: Array) -> None:
    copy_tensor(tensor, wrap_array(array))
    wait_for(tensor)


def _copy_in_pieces(tensor: Tensor, array: Array, length: int) -> None:
    """Upload a contiguous array through host and device buffers of `length` elements."""
    target = tensor.view(-1)
    source = array.reshape(-1)
    for begin in range(0, source.size, length):
        staged = source[begin : begin + length].copy()
        piece = _allocate(staged.shape, tensor.dtype).tensor
        copy_tensor(piece, wrap_array(staged))
        target[begin : begin + staged.size] = piece
        wait_for(target)


@cache
def _can_write_slices(is_graph_mode: bool) -> bool:
    """Return whether a write to a view reaches its tensor, which depends on the device, the release and the mode."""
    values = np.arange(1, 7, dtype=np.float32).reshape(2, 3)
    tensor = ops.zeros((2, 3), ms.float32)
    try:
        _copy_in_pieces(tensor, values, 4)
    except (RuntimeError, TypeError, ValueError) as error:
        raise_if_fault(error)
        log.info("this device cannot write slices, so mapped arrays are copied whole before an upload", exc_info=True)
        return False
    return np.array_equal(_read_tensor(tensor), values)


def download(tensor: Tensor, into: Array | None = None) -> Array:
    """Wait for a tensor, and copy it `into` an array or to a new one."""
    with LINK.awaiting():
        values: Array = _read_tensor(tensor)
    LINK.downloaded += values.nbytes
    if into is None:
        return values.copy() if _is_on_host(tensor) else values
    np.copyto(into, values)
    return into


def download_all(copies: Iterable[tuple[Tensor, Array]]) -> None:
    """Copy each tensor into its array. On an NPU, small ones share one wait for the device."""
    buffer = _open_pinned_buffer()
    staged: list[tuple[Array, Array]] = []
    for tensor, into in copies:
        if buffer is None or into.nbytes > MAX_PINNED_BYTES or _is_on_host(tensor) or not tensor.is_contiguous():
            download(tensor, into)
            continue
        if not buffer.has_space(into.nbytes):
            _drain(buffer, staged)
        staged.append((into, buffer.take(into.shape, into.dtype)))
        start_download(tensor, staged[-1][1])
    if buffer is not None and staged:
        _drain(buffer, staged)


def _drain(buffer: PinnedBuffer, staged: list[tuple[Array, Array]]) -> None:
    """Wait for all copies through a buffer, move the (destination, source) pairs out of it, and clear it."""
    _wait_for_stream()
    while staged:
        np.copyto(*staged.pop())
    buffer.clear()


def read_tensors(tensors: Sequence[Tensor]) -> list[Array]:
    """Return the values of several tensors, as `read_tensor` does."""
    if not LINK.is_copying:
        return [*map(read_tensor, tensors)]
    arrays = [np.empty(tensor.shape, to_numpy_type(tensor.dtype)) for tensor in tensors]
    download_all(zip(tensors, arrays, strict=True))
    return arrays


def start_download(tensor: Tensor, into: Array) -> None:
    """Queue a copy on the current stream. Both sides must stay alive until the stream has finished it."""
    LINK.downloaded += into.nbytes
    wrap_array(into).copy_(tensor, non_blocking=True)


def _is_on_host(tensor: Tensor) -> bool:
    """Return whether MindSpore's `asnumpy` may alias a tensor."""
    return str(getattr(tensor, "device", "CPU")).startswith("CPU")


def to_device(value: Value) -> Value:
    """Return a value that operators can use. It is uploaded if necessary."""
    return upload(value) if LINK.is_copying and not isinstance(value, DeviceArray) else value


def to_host(value: Value) -> Array:
    """Return a value that NumPy can read. It is downloaded if necessary."""
    return download(value.tensor) if isinstance(value, DeviceArray) else value


def borrow(array: Array) -> Value:
    """Return a read-only value without copying it. MindSpore may upload it, so its memory must be anonymous."""
    return BorrowedArray(wrap_array(array)) if LINK.is_copying else array


def view_tensor(tensor: Tensor) -> Value:
    """Return a tensor's values. They alias its memory if that is contiguous."""
    if not LINK.is_copying:
        return np.asarray(tensor.asnumpy(), order="C")
    alias = _detach(tensor)
    return DeviceArray(alias if alias.is_contiguous() else alias.contiguous())


def make_tensor(value: Value) -> Tensor:
    """Return a new tensor that aliases a value, or in the copying mode a copy of a host array."""
    value = to_device(value)
    return _detach(value.tensor) if isinstance(value, DeviceArray) else wrap_array(value)


def read_tensor(tensor: Tensor) -> Array:
    """Return a tensor's values for reading. The array is valid until the tensor changes."""
    return download(tensor) if LINK.is_copying else np.asarray(tensor.asnumpy())


def wait_for(tensor: Tensor) -> None:
    """Wait until a tensor is computed, without copying it."""
    if is_cpu_target():
        _read_tensor(tensor)
        return
    # A graph may use other streams too. On Ascend, a wait for all of them would include HCCL's, and thus the peers.
    if is_graph_mode() or get_target() != "Ascend":
        with LINK.awaiting():
            ms.runtime.synchronize()
    _wait_for_stream()


def _wait_for_stream() -> None:
    """Wait for the current stream. Unlike `ms.runtime.synchronize`, this raises an error if the device has failed."""
    with LINK.awaiting():
        ms.runtime.current_stream().record_event().synchronize()


def make_zeros(shape: tuple[int, ...], dtype: Any) -> Value:
    """Return zeros without a transfer."""
    if LINK.is_copying:
        return DeviceArray(ops.zeros(shape, _to_mindspore_type(np.dtype(dtype))))
    return np.zeros(shape, dtype)


def make_empty(shape: tuple[int, ...], dtype: Any) -> DeviceArray:
    """Return device memory of a NumPy type, with undefined values."""
    return _allocate(shape, _to_mindspore_type(np.dtype(dtype)))


def allocate_tensor(shape: tuple[int, ...], dtype: Any) -> Tensor:
    """Return a tensor with undefined values from MindSpore's memory pool."""
    return _find_allocator()(shape, dtype=dtype)


def are_equal(left: Value, right: Value) -> bool:
    """Return whether two values are equal. NaNs are compared by their bits, which needs a download."""
    if isinstance(left, DeviceArray) and not download(_not_equal(left.tensor, _get_tensor(right)).any()):
        return True
    return to_host(left).tobytes() == to_host(right).tobytes()


def digest_arrays(arrays: Sequence[Value]) -> bytes:
    """Return a fast hash of the arrays' bytes."""
    total = xxhash.xxh3_128()
    for array in arrays:
        total.update(np.ascontiguousarray(to_host(array)).reshape(-1).view(np.uint8).data)
    return total.digest()


def may_share_memory(tensor: Tensor, value: Value) -> bool:
    """Return whether a write to a tensor may change a value."""
    if isinstance(value, DeviceArray):
        return bool(tensor.untyped_storage().data_ptr() == value.tensor.untyped_storage().data_ptr())
    return np.may_share_memory(tensor.asnumpy(), value)


def convert(x: Tensor, dtype: Any = ms.float32) -> Tensor:
    """Return a tensor in a type, without copying one that has it."""
    return x if x.dtype == dtype else _cast(x, dtype)


@cache  # NumPy computes a type's name in Python
def is_floating(dtype: np.dtype[Any]) -> bool:
    """Return whether a type is a real floating-point type. NumPy does not know that of bfloat16."""
    return dtype.kind == "f" or dtype.name == "bfloat16"


@cache
def to_numpy_type(dtype: Any) -> np.dtype[Any]:
    """Return the NumPy type of a MindSpore type."""
    return np.dtype(str(dtype).lower())  # MindSpore registers bfloat16 with NumPy


@cache
def _to_mindspore_type(dtype: np.dtype[Any]) -> Any:
    return wrap_array(np.zeros(1, dtype)).dtype


def _detach(tensor: Tensor) -> Tensor:
    """Return an alias outside the autograd tape. Graph mode needs none, and its MindSpore may be too old for one."""
    return tensor if is_graph_mode() else share_memory(tensor)


def _get_tensor(value: Value) -> Tensor:
    return value.tensor if isinstance(value, DeviceArray) else upload(value).tensor


def _allocate(shape: tuple[int, ...], dtype: Any) -> DeviceArray:
    return DeviceArray(allocate_tensor(shape, dtype))


@cache
def _find_allocator() -> Callable[..., Tensor]:
    """`mint.empty` saves a pass over the memory, but is documented only for Ascend and, in 2.10, CPUs."""
    target = get_target()
    has_empty = target == "Ascend" or (target == "CPU" and ms.__version__.startswith("2.10."))
    return mint.empty if has_empty else ops.zeros  # type: ignore[no-any-return]


def fill(value: Value, scalar: float) -> None:
    """Set all elements. Ascend takes the number as a kernel's argument, which unlike an upload does not wait."""
    if isinstance(value, DeviceArray) and get_target() == "Ascend":
        value.tensor.fill_(scalar)
    else:
        value[...] = np.full(value.shape, scalar, value.dtype)


def make_full(shape: tuple[int, ...], scalar: float, dtype: Any) -> Value:
    """Return a value whose elements are all `scalar`. See `fill`."""
    value = _allocate(shape, _to_mindspore_type(np.dtype(dtype))) if LINK.is_copying else np.empty(shape, dtype)
    fill(value, scalar)
    return value


def concatenate(values: Sequence[DeviceArray]) -> DeviceArray:
    """Return a new vector with the elements of values of one type."""
    vectors = [item.tensor if item.tensor.ndim == 1 else item.tensor.reshape(-1) for item in values]
    return DeviceArray(ops.concat(vectors)) if len(vectors) > 1 else DeviceArray(vectors[0]).copy()


def read_scalars(values: Sequence[Value]) -> list[float]:
    """Return the only element of each value, with one wait."""
    arrays = read_tensors([*map(_get_tensor, values)]) if LINK.is_copying else values
    return [float(array.item()) for array in arrays]


def may_differ(pairs: Sequence[tuple[DeviceArray, DeviceArray]]) -> bool:
    """Return whether any pair has unequal elements or NaNs, with one wait."""
    return any(read_tensors([_not_equal(left.tensor, right.tensor).any() for left, right in pairs]))
