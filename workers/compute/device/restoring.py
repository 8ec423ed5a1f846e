"""Restoring the values of tensors that user code and compiled graphs already refer to.

`set_data` and `assign_value` give a tensor new memory. A `@jit` function that has run, such as an optimizer, keeps
reading and updating the old memory, and so do aliases. A restore therefore writes in place, unless the run that it
continues had replaced the tensor's memory itself. See docs/decisions/scripts.md.
"""

import ctypes
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor

from workers.compute.device.arrays import copy_tensor
from workers.compute.device.interface import get_target
from workers.numerics.state import Array


def restore_tensor(tensor: Tensor, values: Array, *, in_place: bool = True) -> None:
    """Set a tensor's values. It gets new memory without `in_place`, or if its own cannot hold them."""
    source = Tensor(np.array(values), tensor.dtype)
    if in_place and tensor.shape == source.shape and _is_writable(tensor):
        copy_tensor(tensor, source)
    elif isinstance(tensor, Parameter):
        tensor.set_data(source)
    else:
        tensor.init = None
        tensor.assign_value(source)


def _is_writable(tensor: Tensor) -> bool:
    """Return whether a tensor has memory that a copy reaches. On CPUs, `copy_` into a view fails or does nothing."""
    if tensor.init is not None or tensor.dtype == ms.string or not tensor.size or not tensor.is_contiguous():
        return False
    try:
        return bool(tensor.untyped_storage().nbytes() == tensor.nbytes)
    except RuntimeError:  # MindSpore 2.7 describes only device memory
        return isinstance(tensor, Parameter)


def is_view(tensor: Tensor) -> bool:
    """Return whether a tensor is a row, transpose or other view of a larger or differently ordered memory."""
    has_elements = tensor.init is None and tensor.dtype != ms.string and bool(tensor.size)
    return has_elements and not _is_writable(tensor)


def restore_view(view: Tensor, values: Array) -> None:
    """Set the elements of a view, so that it keeps following the tensor whose memory it shares."""
    source = Tensor(np.array(values), view.dtype)
    if get_target() == "CPU":
        ms.runtime.synchronize()
        _map_elements(view)[...] = _map_elements(source)
    elif view.asnumpy().tobytes() != source.asnumpy().tobytes():  # usually, that tensor's restore has set them
        restore_tensor(view, values)


def _map_elements(tensor: Tensor) -> Array:
    """Return a CPU tensor's memory as opaque elements. `asnumpy` copies a view that is not contiguous."""
    strides = [stride * tensor.itemsize for stride in tensor.stride()]
    size = tensor.itemsize + sum((length - 1) * stride for length, stride in zip(tensor.shape, strides, strict=True))
    memory = (ctypes.c_char * size).from_address(locate_tensor(tensor))
    return np.ndarray(tensor.shape, f"V{tensor.itemsize}", memoryview(memory), strides=strides)


def alias_tensor(tensor: Tensor) -> Tensor:
    """Return a tensor that keeps another's present memory."""
    return Tensor(0, tensor.dtype).assign_value(tensor)


@contextmanager
def using_memory(pairs: Sequence[tuple[Parameter, Tensor]]) -> Iterator[None]:
    """Give each parameter the memory of a tensor until the context ends."""
    own = [alias_tensor(item) for item, _ in pairs]
    for item, memory in pairs:
        item.assign_value(memory)
    try:
        yield
    finally:
        if pairs:
            ms.runtime.synchronize()  # a graph runs asynchronously
        for (item, _), memory in zip(pairs, own, strict=True):
            item.assign_value(memory)


def tie_parameter(tensor: Tensor, owner: Parameter) -> None:
    """Make a tensor share a parameter's memory."""
    if isinstance(tensor, Parameter):
        tensor.set_data(owner)
    else:
        tensor.assign_value(owner)


def locate_tensor(tensor: Tensor) -> int:
    """Return the address of a tensor's first element, or 0 if it is not initialized."""
    return int(tensor.data_ptr()) if tensor.init is None else 0


def locate_values(item: object) -> int:
    """Return the address of the first element of an array or tensor, or 0 for any other object."""
    if isinstance(item, np.ndarray):
        return int(item.ctypes.data) if item.size else 0
    return locate_tensor(item) if isinstance(item, Tensor) and item.size else 0


@contextmanager
def restoring_values(tensors: Sequence[Tensor]) -> Iterator[list[Array]]:
    """Yield copies of the tensors' values, and undo any change when the context ends."""
    saved = [item.asnumpy().copy() for item in tensors]
    addresses = [*map(locate_tensor, tensors)]
    try:
        yield saved
    finally:
        for item, values, address in zip(tensors, saved, addresses, strict=True):
            is_in_place = locate_tensor(item) == address  # otherwise its memory may be another tensor's
            if not is_in_place or item.asnumpy().tobytes() != values.tobytes():
                restore_tensor(item, values, in_place=is_in_place)
