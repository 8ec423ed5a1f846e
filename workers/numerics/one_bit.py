"""Stateless 1-bit gradient quantization with a randomized Hadamard transform (docs/decisions/communication.md).

Each block of 256 values is rotated, and encoded as its signs and one scale. The rotation depends only on a key and the
block's identity. Blocks are first rounded to small integers, so that all sums and matmuls are exact. The result is
therefore bitwise independent of the BLAS library's summation order, and of which blocks are processed together.

A code takes 1.06 bits per value. The squared error is about 57% of the block's squared norm, and is independent between
blocks, micro-batches and steps.

Each micro-batch is sent separately, because a sum of codes does not fit in one bit. With k micro-batches per rank, the
traffic therefore falls by a factor of at most 60 / (k + 1). This all-reduce does not overlap the backward pass.
"""

import hashlib
import math
from functools import lru_cache, reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.rounding import pack_bf16, rounded, unpack_bf16

Codes = NDArray[np.uint16]
"""One row per block: 256 sign bits, then the scale in bfloat16."""
Identities = NDArray[np.uint64]
"""One number per block."""
Key = tuple[int, int, int]
"""The seed, step and micro-batch."""

BLOCK = 256
"""Values per block."""
CODE_WORDS = BLOCK // 16 + 1
COMPRESSION_RATIO = 2 * BLOCK / CODE_WORDS
"""The size of float32 values divided by the size of their codes."""
PEAK = 1 << 12
"""The integer for a block's largest magnitude. No partial sum of the rotation then exceeds 2 ** 24."""
MIN_VALUES = 4096
"""The size of the smallest quantized tensor. Smaller ones, such as most biases, are reduced in bfloat16."""
MEAN = -1
"""The micro-batch index in the key of the mean gradient."""
SHARED: Identities = np.zeros(1, np.uint64)
"""The identity of the signs inside the rotation, which all blocks share."""
CACHED_KEYS = 128
"""Keys whose rotation is cached. A reducer cycles through the keys of all micro-batches for each chunk."""

_HADAMARD_16: Floats = reduce(np.kron, [np.array([[1, 1], [1, -1]], np.float32)] * 4)
_BYTE_SIGNS = 1 - 2 * np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1).astype(np.float32)
_SPLITMIX_STEPS = np.arange(1, BLOCK // 64 + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)


def select_quantized(layout: FlatLayout) -> dict[str, int]:
    """Return the sizes of the slots that are quantized."""
    sizes = {slot.name: slot.end - slot.begin for slot in layout.gradients}
    return {name: size for name, size in sizes.items() if size >= MIN_VALUES}


def count_blocks(size: int) -> int:
    """Return the number of blocks of a tensor with `size` values."""
    return math.ceil(size / BLOCK)


def identify_blocks(name: str, size: int) -> Identities:
    """Return the identities of a tensor's blocks, which no layout changes."""
    return _mix(_hash(name) + np.arange(count_blocks(size), dtype=np.uint64))


def to_blocks(values: NDArray[Any]) -> Floats:
    """Return a vector with one block per row. The last block is padded with zeros."""
    if padding := -values.size % BLOCK:
        values = np.concatenate((values, np.zeros(padding, values.dtype)))
    return values.astype(np.float32, copy=False).reshape(-1, BLOCK)


def encode_blocks(blocks: Floats, identities: Identities, key: Key) -> Codes:
    """Quantize blocks. A block with a non-finite value decodes to NaN."""
    codes = np.empty((len(blocks), CODE_WORDS), np.uint16)
    with np.errstate(invalid="ignore", under="ignore"):
        peaks = np.maximum(np.abs(blocks).max(axis=1), np.finfo(np.float32).tiny)
        integers = blocks / peaks[:, None]
        integers *= np.float32(PEAK)
        np.rint(integers, out=integers)
        integers *= draw_signs(identities, key)
        rotated = _rotate(integers, key)
        codes[:, :-1] = np.packbits(rotated < 0, axis=1).view(np.uint16)
        # This scale gives the estimate the same inner product with the block as the block itself, so it is unbiased.
        squares = np.square(integers, out=integers).sum(axis=1, dtype=np.float64)
        magnitudes = np.abs(rotated, out=rotated).sum(axis=1, dtype=np.float64)
        scales = squares / np.maximum(magnitudes, 1) * peaks / PEAK
        codes[:, -1] = pack_bf16(rounded(np.where(np.isfinite(peaks), scales, np.nan)))
    return codes


def decode_blocks(codes: Codes, identities: Identities, key: Key) -> Floats:
    """Return the blocks that `codes` estimate."""
    scales = np.empty(len(codes), np.float32)
    unpack_bf16(codes[:, -1], scales)
    blocks = _rotate(_expand_signs(codes.view(np.uint8)[:, :-2]), key)
    blocks *= draw_signs(identities, key)
    with np.errstate(over="ignore", under="ignore"):
        blocks *= scales[:, None]
    blocks += np.float32(0)  # the sign of a zero may depend on the BLAS kernel
    return blocks


def draw_signs(identities: Identities, key: Key) -> Floats:
    """Return the random signs of each block."""
    streams = identities ^ _hash_key(key)
    return _expand_signs(_mix(streams[:, None] + _SPLITMIX_STEPS).astype("<u8", copy=False).view(np.uint8))


def _rotate(blocks: Floats, key: Key) -> Floats:
    """Multiply each row by the symmetric matrix H · diag(signs) · H, where H is the Hadamard matrix of order 256.

    With a single H, one large value would determine all signs and always hide the rest of its block.
    H is the Kronecker square of the Hadamard matrix of order 16, so it transforms the columns and the rows of a 16 × 16
    block separately. The two row transforms and the signs between them are one matmul per row.
    """
    squares = _HADAMARD_16 @ blocks.reshape(-1, 16, 16)
    mixed = np.empty_like(squares)
    np.matmul(squares.swapaxes(0, 1), _build_row_matrices(key), out=mixed.swapaxes(0, 1))
    return np.matmul(_HADAMARD_16, mixed, out=squares).reshape(-1, BLOCK)


@lru_cache(maxsize=CACHED_KEYS)
def _build_row_matrices(key: Key) -> Floats:
    """Return H · diag(signs) · H of order 16 for each row of the signs that all blocks share."""
    return (_HADAMARD_16 * draw_signs(SHARED, key).reshape(16, 1, 16)) @ _HADAMARD_16


@lru_cache(maxsize=CACHED_KEYS)
def _hash_key(key: Key) -> np.uint64:
    return _hash("/".join(map(str, key)))


def _expand_signs(packed: NDArray[np.uint8]) -> Floats:
    """Return -1 for each set bit, and otherwise 1."""
    signs: Floats = _BYTE_SIGNS.take(packed, axis=0, mode="clip")
    return signs.reshape(-1, BLOCK)


def _mix(values: Identities) -> Identities:
    """Apply the output function of SplitMix64."""
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return values ^ (values >> np.uint64(31))


def _hash(text: str) -> np.uint64:
    return np.uint64(int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "little"))
