"""Deterministic validation split and best-fit sequence packing, in constant memory.

Only the split that keeps duplicates together needs memory for each document.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import islice

import numpy as np
import xxhash

PACKING_WINDOW = 4096
"""Number of consecutive documents that are packed together."""
STEP_GROWTH = 1.55
MIN_GROWING_STEPS = 100
MIN_FILLED_STEPS = 1000
"""docs/decisions/language-models.md has the held-out losses behind these three."""


def select_validation(count: int, fraction: float) -> Iterator[int]:
    """Yield ascending document indices, one pseudo-random index from each of `count` × `fraction` equal ranges.

    A positive fraction selects at least one document, and always leaves one for training.
    """
    size = min(count - 1, max(1, round(count * fraction))) if fraction else 0
    for index in range(size):
        start = index * count // size
        end = (index + 1) * count // size
        yield start + _hash_index(index) % (end - start)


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


def choose_step_tokens(tokens: int, usual: float) -> float:
    """Return the most tokens per step that cost no accuracy, if the data has `tokens` and a step usually `usual`."""
    if tokens < MIN_GROWING_STEPS * usual:
        return usual
    return max(STEP_GROWTH * usual, tokens / MIN_FILLED_STEPS)


def pack_documents(sizes: Iterable[tuple[int, int]], length: int, *, mixes: bool = False) -> Iterator[list[int]]:
    """Group (index, size) pairs into samples of at most `length` tokens, or of one document. No document is split.

    Placing the longest first wastes the fewest tokens, but groups documents by size. That would bias a step of few
    samples, so `mixes` places them in a pseudo-random order.
    """
    remaining = iter(sizes)
    while window := list(islice(remaining, PACKING_WINDOW)):
        samples: list[list[int]] = []
        capacities: list[tuple[int, int]] = []
        for index, size in sorted(window, key=lambda item: _hash_index(item[0]) if mixes else -item[1]):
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


def _hash_index(index: int) -> int:
    return xxhash.xxh64_intdigest(index.to_bytes(8, "little"))
