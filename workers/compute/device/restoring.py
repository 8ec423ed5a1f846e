"""Restoring the values of tensors that user code and compiled graphs already refer to.

`set_data` and `assign_value` give a tensor new memory. A `@jit` function that has run, such as an optimizer, keeps
reading and updating the old memory, and so do aliases. A restore therefore writes in place, unless the run that it
continues had replaced the tensor's memory itself. See docs/decisions/scripts.md.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor

from workers.compute.device.arrays import copy_tensor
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


def tie_parameter(parameter: Parameter, owner: Parameter) -> None:
    """Make a parameter share another's memory."""
    parameter.set_data(owner)


def locate_tensor(tensor: Tensor) -> int:
    """Return the address of a tensor's first element, or 0 if it is not initialized."""
    return int(tensor.data_ptr()) if tensor.init is None else 0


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
