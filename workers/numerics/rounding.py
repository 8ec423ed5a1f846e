"""Rounding to bfloat16, which keeps the range of float32, for gradient compression and for sums of activations.

Every partial sum is rounded, both locally (compute/engine/accumulation.py) and across ranks (collectives/tree.py).
Transfers are then lossless, and the result does not depend on where a sum was computed.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.numerics.reduction import Subtree, combine
from workers.numerics.upcasting import upcast

Floats = NDArray[np.float32]
Halves = NDArray[np.uint16]
CHUNK = 1 << 15
"""Values rounded at a time, chosen to keep temporaries in the cache."""


def round_to_bf16(values: NDArray[Any]) -> None:
    """Round float32 values to bfloat16 precision in place, with ties to even."""
    assert values.flags.c_contiguous, "reshaping would copy the array"
    flat = values.reshape(-1).view(np.uint32)
    for begin in range(0, flat.size, CHUNK):
        bits = flat[begin : begin + CHUNK]
        floats = bits.view(np.float32)
        if np.isnan(floats.max()):
            floats[np.isnan(floats)] = np.nan  # rounding would carry a payload such as CUDA's 0x7FFFFFFF into the sign
        np.add(bits, ((bits >> 16) & 1) + np.uint32(0x7FFF), out=bits)
        bits &= np.uint32(0xFFFF0000)


def rounded(values: NDArray[Any]) -> Floats:
    """Return a copy rounded to bfloat16 precision."""
    copy = values.astype(np.float32)
    round_to_bf16(copy)
    return copy


def combine_bf16(count: int, parts: Mapping[Subtree, NDArray[Any]]) -> NDArray[Any]:
    """Return `combine` of bfloat16 arrays, with the bits of bfloat16 additions. MindSpore's are not vectorized.

    A float32 sum of two such values has enough digits that rounding it again gives the correctly rounded sum.
    """
    like = next(iter(parts.values()))
    flats = {node: part.reshape(-1) for node, part in parts.items()}
    total = np.empty(like.size, np.uint16)
    with np.errstate(over="ignore", invalid="ignore"):
        for begin in range(0, like.size, CHUNK):
            chunks = {node: upcast(flat[begin : begin + CHUNK], "bfloat16") for node, flat in flats.items()}
            total[begin : begin + CHUNK] = pack_bf16(combine(count, chunks, _add_and_round))
    return total.view(like.dtype).reshape(like.shape)


def _add_and_round(left: Floats, right: Floats) -> Floats:
    left += right
    round_to_bf16(left)
    return left


def pack_bf16(values: Floats) -> Halves:
    """Return the upper 16 bits of already rounded values."""
    return (values.view(np.uint32) >> 16).astype(np.uint16)


def unpack_bf16(halves: Halves, values: Floats) -> None:
    """Expand bfloat16 bit patterns into `values`. The arrays may overlap."""
    bits = values.view(np.uint32)
    bits[:] = halves
    bits <<= 16
