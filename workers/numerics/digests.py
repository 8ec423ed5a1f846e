"""Order-sensitive digests of gradients.

Each tensor's XXH3 hash is seeded with its name. Hashes are then added, so a total does not depend on which rank holds
which tensor, but changes if two tensors or two elements are swapped.
"""

import math
import re
from collections.abc import Iterable, Mapping
from functools import cache

import numpy as np
import xxhash

from workers.numerics.flat_buffer import Floats
from workers.numerics.state import Array

CHUNK = 1 << 16
"""Floats per pass, so that the check for non-finite values finds them in the L2 cache after the hash."""
NON_FINITE = 0
"""The digest of a non-finite gradient. The bits of a NaN depend on the order of an addition's operands."""
NUMBERED = re.compile(r"(?:[^.]+\.)*?\d+(?=\.)")


def digest_array(array: Array, name: str = "") -> int:
    """Return the digest of an array's bytes."""
    data = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
    return xxhash.xxh3_64_intdigest(data, xxhash.xxh32_intdigest(name.encode()))


def digest_gradients(gradients: Mapping[str, Floats]) -> dict[str, int]:
    """Return each gradient's digest, or NON_FINITE."""
    with np.errstate(all="ignore"):
        return {name: _digest_gradient(name, gradient.reshape(-1)) for name, gradient in gradients.items()}


def _digest_gradient(name: str, flat: Floats) -> int:
    total = xxhash.xxh3_64(seed=xxhash.xxh32_intdigest(name.encode()))
    for begin in range(0, flat.size, CHUNK):
        chunk = flat[begin : begin + CHUNK]
        total.update(chunk.data)
        # The dot product is NumPy's fastest reduction, but it also overflows for large finite values.
        if not math.isfinite(chunk.dot(chunk)) and not np.isfinite(chunk).all():
            return NON_FINITE
    return total.intdigest()


def add_digests(digests: Iterable[int]) -> int:
    """Combine the digests of differently named tensors into 63 bits, which SQL can store."""
    return sum(digests) & ((1 << 63) - 1)


@cache
def find_block(parameter: str) -> str:
    """Return a parameter's block: its name up to the first number, such as `layers.3`, or else its cell."""
    return match[0] if (match := NUMBERED.match(parameter)) else parameter.rpartition(".")[0] or parameter
