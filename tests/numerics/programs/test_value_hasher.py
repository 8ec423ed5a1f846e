"""Structural hashing of an optimizer's settings."""

from unittest.mock import patch

import numpy as np
import pytest

from workers.compute.optimizers.eager.value_hasher import ValueHasher

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [float, np.float32, np.float64])
def test_a_list_of_learning_rates_is_hashed_at_once_and_exactly(kind):
    rates = [kind(1 / step) for step in range(1, 100)]
    hasher = ValueHasher(())
    with patch.object(hasher, "add", wraps=hasher.add) as add:
        expected = hasher.add(rates)
    assert add.call_count == 1
    assert hasher.add(tuple(rates)) == expected
    for other in (rates[:-1], rates[::-1], [*rates[:-1], np.nextafter(rates[-1], kind(1))]):
        assert hasher.add(other) != expected
