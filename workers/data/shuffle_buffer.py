"""MindSpore's shuffle buffer on indices, without the cost of passing each row through a pipeline."""

from collections.abc import Iterator

import numpy as np

from workers.numerics.sampling import Ids

WORDS = 312
HALF = WORDS // 2
LOW_BITS = np.uint64((1 << 31) - 1)
TWIST = np.uint64(0xB5026F5AA96619E9)


def simulate_shuffle(buffer_size: int, length: int, seed: int) -> Ids:
    """Return the order of `shuffle(buffer_size)`: yield a random slot, move the last one there, and refill that."""
    order = np.empty(length, np.int64)
    buffer = list(range(min(buffer_size, length)))
    for place, number in zip(range(length), _generate_mt19937_64(seed), strict=False):
        slot = number % len(buffer)
        order[place] = buffer[slot]
        buffer[slot] = buffer[-1]
        buffer.pop()
        if place + buffer_size < length:
            buffer.append(place + buffer_size)
    return order


def _generate_mt19937_64(seed: int) -> Iterator[int]:
    """Yield the numbers of C++'s std::mt19937_64. NumPy has only the 32-bit generator."""
    words = [seed]
    for index in range(1, WORDS):
        words.append((6364136223846793005 * (words[-1] ^ (words[-1] >> 62)) + index) % (1 << 64))
    state = np.array(words, np.uint64)
    while True:
        for half in (slice(0, HALF), slice(HALF, WORDS)):  # the second half depends on the first
            joined = (state & ~LOW_BITS) | (np.roll(state, -1) & LOW_BITS)
            state[half] = (np.roll(state, -HALF) ^ (joined >> np.uint64(1)) ^ ((joined & np.uint64(1)) * TWIST))[half]
        tempered = state ^ ((state >> np.uint64(29)) & np.uint64(0x5555555555555555))
        tempered ^= (tempered << np.uint64(17)) & np.uint64(0x71D67FFFEDA60000)
        tempered ^= (tempered << np.uint64(37)) & np.uint64(0xFFF7EEE000000000)
        yield from (tempered ^ (tempered >> np.uint64(43))).tolist()
