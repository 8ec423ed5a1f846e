"""Order-sensitive digests of gradients.

Each chunk's XXH3 hash is seeded with its position and its tensor's name. Hashes are then added, so a total does not
depend on which rank holds which chunk, but changes if two tensors or two elements are swapped.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache

import numpy as np
import xxhash

from workers.numerics.flat_buffer import Floats, Slot
from workers.numerics.state import Array

CHUNK = 1 << 16
"""Floats per hash, which fit in the L2 cache. Stored fingerprints depend on it."""
NON_FINITE = 0
"""The digest of a non-finite gradient. The bits of a NaN depend on the order of an addition's operands."""
NUMBERED = re.compile(r"(?:[^.]+\.)*?\d+(?=\.)")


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
    """Hashes the gradients in a flat buffer chunk by chunk, so that the ranks of an all-reduce can share the work.

    The gradients named in `late` still change after the all-reduce.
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
        self.known: dict[int, int] = {}
        """The digests of this step's chunks, by their offsets."""

    def list_chunks(self, part: Floats) -> Iterator[tuple[int, int]]:
        """Yield the offset of each chunk in a part of the buffer, and its end in that part. Other arrays have none."""
        base = (part.ctypes.data - self._address) // part.itemsize
        for begin in self._early[bisect_left(self._early, base) : bisect_left(self._early, base + part.size)]:
            end = self._chunks[begin][0] - base
            if end <= part.size:
                yield begin, end

    def hash_chunk(self, begin: int) -> int:
        """Return the digest of the chunk at an offset, or NON_FINITE."""
        end, seed = self._chunks[begin]
        chunk = self._flat[begin:end]
        digest = xxhash.xxh3_64_intdigest(chunk.data, seed)
        return digest if are_finite(chunk) else NON_FINITE

    def finish(self) -> dict[str, int]:
        """Hash the remaining chunks. Return each gradient's digest, or NON_FINITE."""
        known = self.known
        self.known = {}
        digests = {}
        for name, starts in self._starts.items():
            chunks = [known.get(begin) or self.hash_chunk(begin) for begin in starts]
            # With its lowest bit set, the digest of a finite gradient never equals NON_FINITE.
            digests[name] = NON_FINITE if NON_FINITE in chunks else add_digests(chunks) | 1
        return digests


def add_digests(digests: Iterable[int]) -> int:
    """Combine the digests of differently named tensors into 63 bits, which SQL can store."""
    return sum(digests) & ((1 << 63) - 1)


@cache
def find_block(parameter: str) -> str:
    """Return a parameter's block: its name up to the first number, such as `layers.3`, or else its cell."""
    if match := NUMBERED.match(parameter):
        return match[0]
    return parameter.rpartition(".")[0] or parameter
