"""The squared norm of a gradient."""

import tracemalloc

import numpy as np

from workers.numerics.clipping import square_sum


def test_square_sum_has_the_bits_of_one_float64_sum_in_bounded_memory():
    gradient = np.random.default_rng(0).standard_normal(1_000_003, np.float32)
    for size in (0, 1, 65_536, *range(65_537, gradient.size, 99_991)):
        assert square_sum(gradient[:size]) == np.square(gradient[:size], dtype=np.float64).sum()
    tracemalloc.start()
    square_sum(gradient)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < gradient.nbytes / 4
