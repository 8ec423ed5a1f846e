"""Sums of the squares of float32 blocks in float64, with the bits of NumPy's pairwise summation.

Clipping makes the weights depend on the order of these additions, so no BLAS routine can replace them.
"""

import operator
from collections.abc import Iterable
from functools import reduce
from itertools import chain

import numpy as np

from workers.numerics.flat_buffer import Floats

BLOCK = 8192
"""Elements whose squares are summed pairwise."""
CONVERTED = 4 * BLOCK
"""Elements that NumPy converts at a time, which fit in the L2 cache."""


def list_block_squares(chunk: Floats) -> list[float]:
    """Return the sum of squares of each block of a vector. A sum is finite if, and only if, all its elements are."""
    buffer = np.empty(min(chunk.size, CONVERTED), np.float64)  # reused, because each new array can cause page faults
    sums: list[float] = []
    for begin in range(0, chunk.size, CONVERTED):
        squares = buffer[: chunk.size - begin]
        squares[:] = chunk[begin : begin + CONVERTED]
        np.square(squares, out=squares)
        end = squares.size - squares.size % BLOCK
        if end:
            sums += np.add.reduce(squares[:end].reshape(-1, BLOCK), axis=1).tolist()
        if end < squares.size:
            sums.append(float(np.add.reduce(squares[end:])))
    return sums


def add_block_squares(chunks: Iterable[Iterable[float]]) -> float:
    """Return the sum of a gradient's squares, given `list_block_squares` of its chunks."""
    return reduce(operator.add, chain.from_iterable(chunks), 0.0)  # `sum` rounds differently from Python 3.12 on
