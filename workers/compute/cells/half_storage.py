"""Half storage: frozen float32 parameters whose values are stored in 16 bits, and upcast while they are read.

The parameter keeps its type, so graphs and kernels are those of float32 storage, and the results are bitwise equal. Its
values are in a second parameter, its storage. The block executor binds it to an upcast copy (blocks/upcasting.py).
"""

from collections.abc import Iterable
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import DeviceArray, Value, allocate_tensor, make_tensor, view_tensor
from workers.compute.device.runtime import is_cpu_target
from workers.numerics.state import Array
from workers.numerics.upcasting import upcast

_cast = ops.Cast()


def request_half_storage(parameters: Iterable[Any]) -> None:
    """See Context.keep_stored_dtype."""
    for item in parameters:
        if not isinstance(item, Parameter):
            raise ProgramError(Reason.of("compact_type", type=type(item).__name__))
        item.muster_wants_half_storage = True


def wants_half_storage(parameter: Parameter) -> bool:
    """Return whether the program allows a parameter to have half storage."""
    return getattr(parameter, "muster_wants_half_storage", False)


def attach_storage(parameter: Parameter) -> None:
    """Give a parameter half storage. The caller binds its storage to 16-bit memory."""
    parameter.muster_storage = Parameter(Tensor(0.0), parameter.name, requires_grad=False)


def has_half_storage(tensor: Tensor) -> bool:
    """Return whether a tensor is a weight with half storage."""
    return hasattr(tensor, "muster_storage")


def get_storage(parameter: Parameter) -> Parameter:
    """Return the parameter that holds the values, which is the given one unless that has half storage."""
    return getattr(parameter, "muster_storage", parameter)


def upcast_into(stored: Value, out: Value) -> None:
    """Write the float32 values of 16-bit ones."""
    if isinstance(stored, DeviceArray) or isinstance(out, DeviceArray) or stored.dtype == np.float16:
        out[...] = view_tensor(_cast(make_tensor(stored), ms.float32))
    else:
        upcast(stored, stored.dtype.name, out)


def upcast_to_tensor(stored: Value) -> Tensor:
    """Return 16-bit values as a new float32 tensor. MindSpore's pool spares the page faults of a new array."""
    if isinstance(stored, DeviceArray) or stored.dtype == np.float16:
        return _cast(make_tensor(stored), ms.float32)
    tensor = allocate_tensor(stored.shape, ms.float32)
    upcast(stored, "bfloat16", tensor.asnumpy())
    return tensor


def read_rows(table: Tensor, rows: slice | Array | Tensor) -> Tensor:
    """Return a range or a selection of a matrix's rows. Of a half-stored weight, only these are upcast."""
    if isinstance(rows, np.ndarray):
        rows = make_tensor(rows.astype(np.int32))
    if not has_half_storage(table):
        return _select_rows(table, rows)
    stored = view_tensor(get_storage(table))
    if not isinstance(stored, DeviceArray):
        return upcast_to_tensor(stored[rows if isinstance(rows, slice) else rows.asnumpy()])
    if is_cpu_target() and not isinstance(rows, slice):  # a simulated device cannot gather bfloat16
        return _select_rows(upcast_to_tensor(stored), rows)
    return _cast(_select_rows(stored.tensor, rows), ms.float32)


def _select_rows(table: Tensor, rows: slice | Tensor) -> Tensor:
    return table[rows] if isinstance(rows, slice) else ops.gather(table, rows, 0)
