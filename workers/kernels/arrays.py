"""Validation of the arrays that C code gets. It trusts each pointer, so a wrong shape would corrupt memory."""

import math
from ctypes import addressof, c_char
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Shape = tuple[int, ...]
FLOAT32 = np.dtype(np.float32)
INT64 = np.dtype(np.int64)
CACHE_LINE = 64


def require(is_valid: object, expectation: str, *arrays: Array) -> None:
    """Raise ValueError that describes the arrays, unless they are valid."""
    if not is_valid:
        found = ", ".join(f"{each.dtype} of shape {each.shape} and strides {each.strides}" for each in arrays)
        raise ValueError(f"a CPU kernel expects {expectation}, but got {found}")


def get_address(array: Array) -> int:
    """Return the address of the first element."""
    if array.dtype is FLOAT32 and array.flags.carray and array.size:  # `ctypes.data` takes three times as long
        return addressof(c_char.from_buffer(array))  # type: ignore[arg-type]
    return array.ctypes.data


def get_input(array: Array, shape: Shape, dtype: np.dtype[Any] = FLOAT32) -> int:
    """Return the address of a contiguous array."""
    flags = array.flags
    if not (array.shape == shape and array.dtype == dtype and flags.c_contiguous and flags.aligned):
        require(False, f"contiguous {dtype} of shape {shape}", array)
    return get_address(array)


def get_output(array: Array, shape: Shape, *others: Array) -> int:
    """Return the address of a contiguous array that a kernel writes, while it uses `others`."""
    require_separate(array, *others)
    return get_input(array, shape)


def get_row_stride(array: Array, *others: Array) -> int:
    """Return the floats between the rows of a matrix that a kernel writes. It may be some columns of a wider one."""
    require(array.ndim == 2 and array.dtype == FLOAT32 and array.flags.aligned, "a float32 matrix", array)
    require_separate(array, *others)
    rows, width = array.shape
    has_contiguous_rows = width <= 1 or not rows or array.strides[1] == FLOAT32.itemsize
    stride = array.strides[0] // FLOAT32.itemsize if rows > 1 else width
    require(has_contiguous_rows and stride >= width, "contiguous rows in ascending order", array)
    return stride


def require_separate(output: Array, *others: Array) -> None:
    """Raise ValueError unless an array is writable, and overlaps none of the others."""
    require(output.flags.writeable, "a writable output", output)
    for other in others:
        require(not np.may_share_memory(output, other), "an output that overlaps no other array", output, other)


def allocate_aligned(*shape: int) -> Array:
    """Return a float32 array with undefined values that starts on a cache line."""
    memory = np.empty(FLOAT32.itemsize * math.prod(shape) + CACHE_LINE, np.uint8)
    return np.ndarray(shape, FLOAT32, memory.data, -get_address(memory) % CACHE_LINE)
