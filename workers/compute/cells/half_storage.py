"""Half storage: frozen float32 parameters whose values are stored in 16 bits, and upcast while they are read.

The parameter keeps its type, so graphs and kernels are those of float32 storage, and the results are bitwise equal. Its
values are in a second parameter, its storage. The block executor binds it to an upcast copy (blocks/upcasting.py).

On an accelerator under mixed precision, the weights of a cell with `takes_half_weights` have the compute type instead.
If that is the stored type, the parameter holds the values itself, and nothing is cast.

Other cells keep float32, because their arithmetic, such as `weight + 1`, would round to 16 bits.
"""

from collections.abc import Iterable
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, mint, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import DeviceArray, Value, allocate_tensor, convert, make_tensor, view_tensor
from workers.compute.device.interface import get_target
from workers.compute.device.runtime import is_cpu_target
from workers.numerics.state import Array
from workers.numerics.upcasting import upcast

_cast = ops.Cast()


def request_half_storage(parameters: Iterable[Any]) -> None:
    """Mark parameters to be kept in their stored 16-bit dtype. Implements `Context.keep_stored_dtype`."""
    for item in parameters:
        if not isinstance(item, Parameter):
            raise ProgramError(Reason.of("compact_type", type=type(item).__name__))
        item.muster_wants_half_storage = True


def wants_half_storage(parameter: Parameter) -> bool:
    """Return whether the program allows a parameter to have half storage."""
    return getattr(parameter, "muster_wants_half_storage", False)


def takes_half_weights(cell: nn.Cell) -> bool:
    """Return whether a cell accepts its half-stored weights in the compute type."""
    return getattr(cell, "takes_half_weights", False) is True


def attach_storage(parameter: Parameter, *, is_upcast: bool = True) -> None:
    """Give a parameter half storage. The caller binds `get_storage(parameter)` to 16-bit memory."""
    parameter.muster_storage = _create_storage(parameter.name) if is_upcast else None


def _create_storage(name: str) -> Parameter:
    storage = Parameter(np.zeros(1, np.float32), name, requires_grad=False)  # from a Tensor, it takes twice as long
    storage.muster_trained = False  # see `needs_gradient`
    return storage


def has_half_storage(tensor: Tensor) -> bool:
    """Return whether a tensor is a weight with half storage."""
    return hasattr(tensor, "muster_storage")


def needs_upcast(tensor: Tensor) -> bool:
    """Return whether a tensor is a weight that has values only while it is bound to a converted copy."""
    return getattr(tensor, "muster_storage", None) is not None


def get_storage(parameter: Parameter) -> Parameter:
    """Return the parameter that holds the values, which is the given one unless that needs an upcast."""
    storage = getattr(parameter, "muster_storage", None)
    return parameter if storage is None else storage


def upcast_into(stored: Value, out: Value) -> None:
    """Write 16-bit values in the type of `out`, which is float32 on CPUs."""
    if isinstance(stored, DeviceArray) or isinstance(out, DeviceArray) or stored.dtype == np.float16:
        out[...] = view_tensor(_cast(make_tensor(stored), make_tensor(out).dtype))
    else:
        upcast(stored, stored.dtype.name, out)


def upcast_to_tensor(stored: Value, dtype: Any = ms.float32) -> Tensor:
    """Return 16-bit values as a tensor of `dtype`. MindSpore's pool spares the page faults of a new array."""
    if isinstance(stored, DeviceArray) or stored.dtype == np.float16:
        return convert(make_tensor(stored), dtype)
    tensor = allocate_tensor(stored.shape, ms.float32)
    upcast(stored, "bfloat16", tensor.asnumpy())
    return convert(tensor, dtype)


def read_rows(table: Tensor, rows: slice | Array | Tensor, dtype: Any = ms.float32) -> Tensor:
    """Return a range or a selection of a matrix's rows. Of a half-stored weight, only these are converted to `dtype`.

    On a device, a range in the stored type is a view.
    """
    if isinstance(rows, np.ndarray):
        rows = make_tensor(rows.astype(np.int32))
    if not has_half_storage(table):
        return select_rows(table, rows)
    stored = view_tensor(get_storage(table))
    if not isinstance(stored, DeviceArray):
        return upcast_to_tensor(stored[rows if isinstance(rows, slice) else rows.asnumpy()], dtype)
    if is_cpu_target() and not isinstance(rows, slice):  # a simulated device cannot gather bfloat16
        return convert(select_rows(upcast_to_tensor(stored), rows), dtype)
    return convert(select_rows(stored.tensor, rows), dtype)


def select_rows(table: Tensor, rows: slice | Tensor) -> Tensor:
    """Return a range or a selection along the first axis."""
    if isinstance(rows, slice):
        return table[rows]
    # CANN would compile `gather` for each shape.
    return mint.index_select(table, 0, rows) if get_target() == "Ascend" else ops.gather(table, rows, 0)
