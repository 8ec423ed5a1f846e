"""The matrix products of decoding on CPUs, whose few rows make them depend on the speed of reading the weights."""

import numpy as np
from mindspore import Tensor

from workers.compute.cells.half_storage import get_storage, has_half_storage, upcast_to_tensor
from workers.compute.device.arrays import to_host, view_tensor
from workers.numerics.state import Array


def read_weight(weight: Tensor) -> Array:
    """Return the values of a weight for `multiply`, or of any other tensor."""
    if not has_half_storage(weight):
        return to_host(view_tensor(weight))
    return to_host(view_tensor(upcast_to_tensor(view_tensor(get_storage(weight)))))


def multiply(x: Array, weight: Array) -> Array:
    """Return x Wᵀ. For few rows, OpenBLAS is faster with the weight as its left operand."""
    return np.ascontiguousarray((weight @ x.T).T)
