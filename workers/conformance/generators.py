"""The state of the random generators, as both the recorder and the reference process read it."""

import random
from typing import Any

import numpy as np
import xxhash

from workers.compute.rng.dropout import GOLDEN, MIX_1

MASK = (1 << 32) - 1


def advance_key(key: int) -> int:
    """Return a counter-based generator's key after one call."""
    return (key * int(MIX_1) + int(GOLDEN)) & MASK


def seed_global_generators(seed: int) -> None:
    """Seed the global generators of Python and NumPy."""
    random.seed(seed)
    np.random.seed(seed)


def digest_global_generators(seed: int | None = None) -> int:
    """Return a digest of their states: the present ones, or those right after seeding them with `seed`."""
    python: Any = random
    numpy: Any = np.random
    if seed is not None:  # RandomState(seed) would first take entropy from `random` (workers/data/seeding.py)
        python = random.Random(seed)
        numpy = np.random.RandomState(np.random.MT19937(0))
        numpy.seed(seed)
    _, key, *position = numpy.get_state()
    return xxhash.xxh3_64_intdigest(np.asarray(key).tobytes() + repr((position, python.getstate())).encode())
