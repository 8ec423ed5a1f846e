"""Safetensors serialization with bfloat16 support. The library's NumPy API can write that dtype but not read it."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import safetensors
import safetensors.numpy
from numpy.typing import NDArray

from workers.common.storage.index import DTYPE_NAMES

library: Any = safetensors
"""The library has no type annotations."""
Array = NDArray[Any]
HALF = "bfloat16"
"""The name of the type that MindSpore adds to numpy."""
HALF_EXPONENT = 0x7F80


def is_float(array: Array) -> bool:
    """Return whether an array holds floating-point numbers; numpy alone does not know that bfloat16 does."""
    return array.dtype.kind == "f" or array.dtype.name == HALF


def is_finite(array: Array) -> bool:
    """Return whether all floating-point values are finite. MindSpore's own test for bfloat16 is not vectorized."""
    if array.dtype.name == HALF:
        return bool((array.view(np.uint16) & HALF_EXPONENT).max(initial=0) < HALF_EXPONENT)
    return bool(np.isfinite(array).all())


def pack(tensors: Mapping[str, Array]) -> bytes:
    """Return arrays as safetensors."""
    return bytes(safetensors.numpy.save(dict(tensors)))


def unpack(data: bytes) -> dict[str, Array]:
    """Return the arrays of safetensors. Raise TypeError for bfloat16 where mindspore is not loaded."""
    return {
        name: np.frombuffer(tensor["data"], DTYPE_NAMES[tensor["dtype"]]).reshape(tensor["shape"])
        for name, tensor in library.deserialize(data)
    }
