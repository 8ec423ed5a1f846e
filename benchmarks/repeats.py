"""Repeated runs that alternate between the compared systems, so that a drift in machine speed affects all alike."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

import numpy as np
from scipy.special import stdtrit

Key = TypeVar("Key")
Result = TypeVar("Result")
CONFIDENCE = 0.95


def alternate(
    runs: Mapping[Key, Callable[[], Result]], rounds: int, is_done: Callable[..., bool] = lambda *_: False
) -> dict[Key, list[Result]]:
    """Call each run once per round, in reverse order in every other round. Return the results by key.

    After each round, `is_done` gets each key's results as an argument, and may end the rounds early.
    """
    results = {key: list[Result]() for key in runs}
    for number in range(rounds):
        for key in reversed(results) if number % 2 else results:
            results[key].append(runs[key]())
        if is_done(*results.values()):
            break
    return results


def alternate_until_stable(
    runs: Mapping[Key, Callable[[], Result]], figure: Callable[[Result], float], tolerance: float, rounds: range
) -> dict[Key, list[Result]]:
    """Alternate two runs until the uncertainty of their ratio is within the tolerance, for a number in `rounds`."""

    def is_stable(ours: list[Result], theirs: list[Result]) -> bool:
        return len(ours) in rounds and estimate_uncertainty([*map(figure, ours)], [*map(figure, theirs)]) <= tolerance

    return alternate(runs, rounds[-1], is_stable)


def estimate_uncertainty(ours: Sequence[float], theirs: Sequence[float]) -> float:
    """Return the relative distance from the ratio of the medians to the far end of the ratio's confidence interval.

    The interval is Student's, for the logarithms of the rounds' ratios, in which a drift in machine speed cancels.
    """
    if len(ours) < 2:
        return np.inf
    ratios = np.log(np.divide(ours, theirs))
    half_width = stdtrit(len(ratios) - 1, (1 + CONFIDENCE) / 2) * ratios.std(ddof=1) / np.sqrt(len(ratios))
    return float(np.expm1(half_width + abs(ratios.mean() - np.log(np.median(ours) / np.median(theirs)))))
