"""Exact conversion between float32 and the 16-bit types in which frozen weights are stored.

Types are given by name, because NumPy knows bfloat16 only after MindSpore is imported.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

HALF_TYPES = "bfloat16", "float16"
CHUNK_ELEMENTS = 1 << 18


def upcast(values: NDArray[Any], dtype: str, out: NDArray[np.float32] | None = None) -> NDArray[np.float32]:
    """Return the float32 values of an array whose elements have the bits of `dtype`."""
    out = np.empty(values.shape, np.float32) if out is None else out
    if dtype == "bfloat16":  # MindSpore's conversions on CPUs are over ten times slower
        np.left_shift(values.view(np.uint16), 16, out=out.view(np.uint32), dtype=np.uint32)
    else:
        out[...] = values.view(dtype)
    return out


def upcast_chunks(values: NDArray[Any], dtype: str) -> Iterator[NDArray[np.float32]]:
    """Yield the flattened result of `upcast` in small pieces."""
    flat = values.reshape(-1)
    for begin in range(0, flat.size, CHUNK_ELEMENTS):
        yield upcast(flat[begin : begin + CHUNK_ELEMENTS], dtype)


def narrow(values: NDArray[np.float32], dtype: str) -> NDArray[Any]:
    """Return the bits of float32 values in `dtype`, as unsigned integers. It inverts `upcast`, and may truncate."""
    if dtype == "bfloat16":
        return (values.view(np.uint32) >> 16).astype(np.uint16)
    with np.errstate(over="ignore"):
        return values.astype(dtype).view(f"u{np.dtype(dtype).itemsize}")
