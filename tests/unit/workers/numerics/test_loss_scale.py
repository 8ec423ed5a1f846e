"""Dynamic loss scaling and overflow detection."""

import pytest

from workers.numerics.clipping import add_squares, compute_clip_factor
from workers.numerics.policies.loss_scale import (
    GROWTH_INTERVAL,
    INITIAL_SCALE,
    MIN_SCALE,
    find_divisor,
    find_min_scale,
    resolve_loss_scale,
    update_loss_scale,
)
from workers.numerics.update_stats import UpdateStats


def test_scale_halves_on_overflow_and_doubles_after_stable_steps() -> None:
    assert update_loss_scale(INITIAL_SCALE, 7, overflows=True) == (INITIAL_SCALE / 2, 0)
    assert update_loss_scale(MIN_SCALE, 7, overflows=True) == (MIN_SCALE, 0)
    assert update_loss_scale(INITIAL_SCALE, 7, overflows=False) == (INITIAL_SCALE, 8)
    assert update_loss_scale(INITIAL_SCALE, GROWTH_INTERVAL - 1, overflows=False) == (2 * INITIAL_SCALE, 0)


@pytest.mark.parametrize(
    ("asked", "compute", "expected"),
    [(None, "fp32", 1.0), (None, "fp16", 0.0), ("dynamic", "fp32", 0.0), (1024.0, "fp16", 1024.0)],
)
def test_fp16_defaults_to_dynamic_loss_scaling(asked: float | str | None, compute: str, expected: float) -> None:
    assert resolve_loss_scale(asked, compute) == expected


def test_one_gradient_that_is_not_finite_is_an_overflow() -> None:
    assert not UpdateStats(add_squares({"a": 1e77, "b": 0.0})).overflows
    assert UpdateStats(add_squares({"a": 1.0, "b": float("nan")})).overflows
    assert compute_clip_factor(25.0, None, 1.0) == 1
    assert compute_clip_factor(25.0, 1.0, 1.0) == pytest.approx(0.2)


@pytest.mark.parametrize(("weight", "divisor"), [(0, 1), (0.3, 1), (1, 1), (3, 4), (256, 256), (257, 512)])
def test_the_divisor_is_the_weight_rounded_up_to_a_power_of_two(weight, divisor):
    assert find_divisor(weight) == divisor


def test_a_dynamic_scale_falls_until_it_is_one_on_the_mean():
    scale = INITIAL_SCALE
    for _ in range(40):
        scale, _ = update_loss_scale(scale, 0, overflows=True, minimum=find_min_scale(4096))
    assert scale * 4096 == MIN_SCALE
    assert update_loss_scale(scale, 0, overflows=True, minimum=find_min_scale(8)) == (scale, 0), "it never rises"
