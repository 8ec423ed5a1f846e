"""Deterministic validation split and best-fit-decreasing sequence packing, in constant memory.

Only the split that keeps duplicates together needs memory for each document.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import islice

import numpy as np
import xxhash

PACKING_WINDOW = 4096
"""Number of consecutive documents that are packed together."""


def select_validation(count: int, fraction: float) -> Iterator[int]:
    """Yield ascending document indices, one pseudo-random index from each of `count` × `fraction` equal ranges.

    A positive fraction selects at least one document, and always leaves one for training.
    """
    size = min(count - 1, max(1, round(count * fraction))) if fraction else 0
    for index in range(size):
        start = index * count // size
        end = (index + 1) * count // size
        yield start + xxhash.xxh64_intdigest(index.to_bytes(8, "little")) % (end - start)


def select_training(count: int, fraction: float) -> Iterator[int]:
    """Yield the indices that `select_validation` omits."""
    start = 0
    for held_out in select_validation(count, fraction):
        yield from range(start, held_out)
        start = held_out + 1
    yield from range(start, count)


def split_distinct(digests: Iterable[int], fraction: float) -> tuple[Iterable[int], Iterable[int]]:
    """Return the training and validation indices of a split that treats documents with equal digests as one."""
    values = np.fromiter(digests, np.uint64)
    distinct = values[np.sort(np.unique(values, return_index=True)[1])]
    is_held_out = np.isin(values, distinct[list(select_validation(len(distinct), fraction))])
    return map(int, np.flatnonzero(~is_held_out)), map(int, np.flatnonzero(is_held_out))


def pack_documents(sizes: Iterable[tuple[int, int]], length: int) -> Iterator[list[int]]:
    """Group (index, size) pairs into samples of at most `length` tokens. No document is split."""
    remaining = iter(sizes)
    while window := list(islice(remaining, PACKING_WINDOW)):
        samples: list[list[int]] = []
        capacities: list[tuple[int, int]] = []
        for index, size in sorted(window, key=lambda item: -item[1]):
            best = bisect_left(capacities, (size, 0))
            if best < len(capacities):
                free, sample = capacities.pop(best)
            else:
                free = length
                sample = len(samples)
                samples.append([])
            samples[sample].append(index)
            insort(capacities, (free - size, sample))
        yield from sorted(map(sorted, samples))
