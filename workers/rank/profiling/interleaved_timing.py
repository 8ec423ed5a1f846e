"""Interleaved timing of alternative computations on a node whose load changes.

Two wall-clock measurements taken one after the other compare the load at those moments, not the computations.
"""

import time
from collections.abc import Callable, Sequence
from statistics import median

Run = Callable[[], object]
MIN_ROUNDS = 5
SLICE_SECONDS = 0.05
"""How long one alternative repeats before the next one runs."""


def time_interleaved(runs: Sequence[Run], seconds: float) -> list[float]:
    """Alternate between `runs` for at least `seconds`, and return the duration of each in seconds.

    Contention only adds time, so the first duration is the fastest one observed. The others follow from their median
    ratio to it within a round, which also holds when no call ever has a core to itself.
    """
    deadline = time.perf_counter() + seconds
    rounds: list[list[float]] = []
    while len(rounds) < MIN_ROUNDS or time.perf_counter() < deadline:
        rounds.append([_time_fastest(run) for run in runs])
    fastest = min(times[0] for times in rounds)
    return [fastest * median(times[index] / times[0] for times in rounds) for index in range(len(runs))]


def _time_fastest(run: Run) -> float:
    """Return the shortest call within one slice."""
    deadline = time.perf_counter() + SLICE_SECONDS
    durations: list[float] = []
    while True:
        start = time.perf_counter()
        if durations and start >= deadline:
            return min(durations)
        run()
        durations.append(time.perf_counter() - start)
