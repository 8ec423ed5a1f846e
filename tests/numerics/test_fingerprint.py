"""Structural hashing of an optimizer's settings."""

from unittest.mock import patch

import numpy as np
import pytest

from workers.compute.optimizers.eager.fingerprint import Fingerprint

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [float, np.float32, np.float64])
def test_a_list_of_learning_rates_is_hashed_at_once_and_exactly(kind):
    rates = [kind(1 / step) for step in range(1, 100)]
    fingerprint = Fingerprint(())
    with patch.object(fingerprint, "add", wraps=fingerprint.add) as add:
        expected = fingerprint.add(rates)
    assert add.call_count == 1
    assert fingerprint.add(tuple(rates)) == expected
    for other in (rates[:-1], rates[::-1], [*rates[:-1], np.nextafter(rates[-1], kind(1))]):
        assert fingerprint.add(other) != expected
