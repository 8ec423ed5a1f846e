"""Order-sensitive digests of gradients.

Each chunk's XXH3 hash is seeded with its position and its tensor's name. Hashes are then added, so a total does not
depend on which rank holds which chunk, but changes if two tensors or two elements are swapped.

Gradients are hashed in chunks while they are in the cache, and each rank hashes only its slice of the all-reduce. A
separate pass is bound by memory bandwidth, and CRC or a plain sum is no faster.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache

import numpy as np
import xxhash

from workers.numerics.flat_buffer import Floats, Slot
from workers.numerics.square_sums import add_block_squares, list_block_squares
from workers.numerics.state import Array

CHUNK = 1 << 16
"""Floats per hash, which fit in the L2 cache. Stored fingerprints depend on it. A multiple of the norm's BLOCK."""
NON_FINITE = 0
"""The digest of a non-finite gradient. The bits of a NaN depend on the order of an addition's operands."""
NUMBERED = re.compile(r"(?:[^.]+\.)*?\d+(?=\.)")
ChunkStats = tuple[int, list[float]]
"""A chunk's digest, and the sums of squares of its blocks."""


def start_digest(name: str) -> xxhash.xxh3_64:
    """Return the incremental form of `digest_array`."""
    return xxhash.xxh3_64(seed=xxhash.xxh32_intdigest(name.encode()))


def digest_array(array: Array, name: str = "") -> int:
    """Return the digest of an array's bytes."""
    data = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
    return xxhash.xxh3_64_intdigest(data, xxhash.xxh32_intdigest(name.encode()))


def are_finite(values: Floats) -> bool:
    """Return whether an array has only finite elements."""
    # The dot product is NumPy's fastest reduction, but it also overflows for large finite values.
    return math.isfinite(np.vdot(values, values)) or bool(np.isfinite(values).all())


class GradientHasher:
    """Computes the digests and the squared norms of the gradients in a flat buffer, in one pass over memory.

    It works chunk by chunk, so that the ranks of an all-reduce can share the work. The gradients named in `late` still
    change after the all-reduce.
    """

    def __init__(self, flat: Floats, slots: Mapping[str, Slot], late: Collection[str] = ()) -> None:
        self._flat = flat
        self._address = flat.ctypes.data
        self._starts = {name: range(slot.begin, slot.end, CHUNK) for name, slot in slots.items()}
        self._chunks = {
            begin: (min(begin + CHUNK, starts.stop), xxhash.xxh32_intdigest(name.encode()) << 32 | index)
            for name, starts in self._starts.items()
            for index, begin in enumerate(starts)
        }
        self._early = sorted(begin for name, starts in self._starts.items() if name not in late for begin in starts)
        self.list_block_squares: Callable[[Floats], list[float]] = list_block_squares
        """The CPU kernels replace it with a faster function that has the same results."""
        self.known: dict[int, ChunkStats] = {}
        """The statistics of this step's chunks, by their offsets."""

    def list_chunks(self, part: Floats) -> Iterator[tuple[int, int]]:
        """Yield the offset of each chunk in a part of the buffer, and its end in that part. Other arrays have none."""
        base = (part.ctypes.data - self._address) // part.itemsize
        for begin in self._early[bisect_left(self._early, base) : bisect_left(self._early, base + part.size)]:
            end = self._chunks[begin][0] - base
            if end <= part.size:
                yield begin, end

    def hash_chunk(self, begin: int) -> int:
        """Return the digest of the chunk at an offset."""
        end, seed = self._chunks[begin]
        return xxhash.xxh3_64_intdigest(self._flat[begin:end].data, seed)

    def measure_chunk(self, begin: int) -> ChunkStats:
        """Return the statistics of the chunk at an offset."""
        end, _ = self._chunks[begin]
        return self.hash_chunk(begin), self.list_block_squares(self._flat[begin:end])

    def finish(self) -> tuple[dict[str, float], dict[str, int]]:
        """Measure the remaining chunks. Return each gradient's sum of squares, and its digest or NON_FINITE."""
        known = self.known
        self.known = {}
        squares = {}
        digests = {}
        for name, starts in self._starts.items():
            chunks = [known.get(begin) or self.measure_chunk(begin) for begin in starts]
            squares[name] = add_block_squares([sums for _, sums in chunks])
            # With its lowest bit set, the digest of a finite gradient never equals NON_FINITE.
            digest = add_digests([digest for digest, _ in chunks]) | 1
            digests[name] = digest if math.isfinite(squares[name]) else NON_FINITE
        return squares, digests


def add_digests(digests: Iterable[int]) -> int:
    """Combine the digests of differently named tensors into 63 bits, which SQL can store."""
    return sum(digests) & ((1 << 63) - 1)


@cache
def find_block(parameter: str) -> str:
    """Return a parameter's block: its name up to the first number, such as `layers.3`, or else its cell."""
    if match := NUMBERED.match(parameter):
        return match[0]
    return parameter.rpartition(".")[0] or parameter
