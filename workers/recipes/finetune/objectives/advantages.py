"""Advantages from rewards, as TRL computes them. NaN stands for a missing reward."""

from typing import Any

import numpy as np

from ..settings import Params, name_rewards

EPSILON = 1e-4
"""Added to the standard deviation that divides an advantage."""
MAX_ZERO_DEVIATION = 1e-8


def assess_rewards(rewards: Any, params: Params) -> tuple[Any, dict[str, float]]:
    """Return the advantages and the metrics of consecutive groups. `rewards` has a column for each function.

    A completion that no function has scored gets the advantage 0, and does not count in its group.
    """
    weights = np.array([*map(float, params.reward_weights)] or [1.0] * len(params.reward))
    totals = np.where(np.isnan(rewards).all(1), np.nan, np.nansum(rewards * weights, 1))
    groups = totals.reshape(-1, params.group_size)
    means, deviations = compute_moments(groups)
    mean, deviation = compute_moments(totals[None])
    divisors = {"group": deviations + EPSILON, "batch": deviation + EPSILON, "none": 1.0}
    # The mean of equal numbers may be rounded, which would leave noise that Adam scales up.
    is_flat = ~(deviations > MAX_ZERO_DEVIATION)
    advantages = np.nan_to_num(np.where(is_flat, 0, groups - means) / divisors[params.scale_rewards])
    metrics = {"reward": mean.item(), "reward_std": deviation.item(), "frac_reward_zero_std": is_flat.mean()}
    names = (f"rewards/{name}" for name in name_rewards(params.reward))
    metrics |= zip(names, compute_moments(rewards.T)[0].ravel(), strict=True)
    known = {name: float(value) for name, value in metrics.items() if not np.isnan(value)}
    return advantages.ravel(), known if params.reward else {}


def compute_moments(rows: Any) -> tuple[Any, Any]:
    """Return columns of each row's mean and sample standard deviation. They are NaN for too few values."""
    counts = (~np.isnan(rows)).sum(1, keepdims=True)
    with np.errstate(invalid="ignore"):
        means = np.nansum(rows, 1, keepdims=True) / counts
        return means, np.sqrt(np.nansum((rows - means) ** 2, 1, keepdims=True) / np.maximum(counts - 1, 0))
