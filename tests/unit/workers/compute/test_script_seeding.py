"""Unseeded scripts draw independent random numbers on each rank."""

import random

import numpy as np
import pytest

from workers.compute.script.running import seed_generators


def draw(rank, is_resumable):
    np.random.seed(0)  # the state inherited from the fork server
    seed_generators("job", rank, is_resumable=is_resumable)
    return {random.random(), np.random.rand()}


@pytest.mark.parametrize("is_resumable", [True, False])
def test_ranks_draw_different_numbers(is_resumable):
    assert draw(0, is_resumable).isdisjoint(draw(1, is_resumable))


def test_only_a_resumable_script_repeats_its_numbers_after_a_restart():
    assert draw(1, True) == draw(1, True)
    assert draw(1, False).isdisjoint(draw(1, False))
