"""The squared norm of a gradient."""

import math

import numpy as np
import pytest

from tests.support.allocations import allocating_less_than
from workers.numerics.clipping import square_sum
from workers.numerics.digests import CHUNK, GradientHasher
from workers.numerics.flat_buffer import lay_out
from workers.numerics.square_sums import BLOCK


@pytest.fixture
def gradient():
    """Return values of many magnitudes, whose sum depends on its order."""
    random = np.random.default_rng(0)
    return random.standard_normal(1_000_003, np.float32) * np.exp(random.standard_normal(1_000_003, np.float32))


def sum_in_numpy(values):
    return np.square(values, dtype=np.float64).sum()


def test_square_sum_has_the_bits_of_one_float64_sum_in_bounded_memory(gradient):
    for size in (0, 1, 65_536, *range(65_537, gradient.size, 99_991)):
        assert square_sum(gradient[:size]) == sum_in_numpy(gradient[:size])
    blocks = gradient[1 : 1 + 100 * BLOCK].reshape(-1, BLOCK)
    for values in (*blocks, gradient[::2], gradient[:BLOCK].astype(np.float16)):
        assert square_sum(values) == sum_in_numpy(values)
    with allocating_less_than(gradient.nbytes / 4):
        square_sum(gradient)


@pytest.mark.parametrize("value", [3e38, math.inf, -math.inf, math.nan])
def test_a_square_sum_is_finite_if_all_elements_are(gradient, value):
    gradient[BLOCK + 77] = value
    assert math.isfinite(square_sum(gradient)) == math.isfinite(value)


def test_the_norm_does_not_depend_on_who_measures_a_chunk(gradient):
    layout = lay_out([("bias", "gradient", (3,)), ("weight", "gradient", (3 * CHUNK + BLOCK + 5,))])
    flat = gradient[: layout.size]
    slots = {slot.name: slot for slot in layout.slots}
    hasher = GradientHasher(flat, slots)
    hasher.known = {begin: hasher.measure_chunk(begin) for begin, _ in hasher.list_chunks(flat[CHUNK:])}
    assert len(hasher.known) == 3
    squares, digests = hasher.finish()
    assert squares == {name: sum_in_numpy(slot.cut(flat)) for name, slot in slots.items()}
    assert hasher.finish() == (squares, digests)
