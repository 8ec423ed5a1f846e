"""Genetic search for pipeline partitions, kept for comparison with dynamic programming.

The seed is fixed, so the result is deterministic. It is not guaranteed to be optimal.
"""

from typing import Final

import numpy as np

from service.planning.search import Floats, Partition, Stages, greedy, pipelined

GUESSES: Final = 32
ROUNDS: Final = 40


def genetic(of: Stages) -> Partition | None:
    """Return the best partition found, starting from the greedy one and perturbations of the even one."""
    if (first := greedy(of)) is None:
        return None
    chance, count = np.random.default_rng(0), len(of.seconds)
    places = np.arange(count - 1)
    borders = (places + 1) * of.layers // count + chance.integers(-1, 2, (GUESSES, count - 1))
    times = of.seconds.min(axis=2)
    borders[0] = np.cumsum([layers for layers, _ in first])[:-1]
    for _ in range(ROUNDS):
        mothers, fathers = borders[chance.integers(0, len(borders), (2, GUESSES))]
        # Crossover averages two increasing boundary sequences, which yields another. Mutation moves one layer between
        # two stages, which shifts all boundaries between them.
        children = (mothers + fathers + chance.integers(0, 2, (GUESSES, 1))) // 2
        begin, end = np.sort(chance.integers(0, count, (2, GUESSES, 1)), axis=0)
        children += chance.choice([-1, 1], (GUESSES, 1)) * ((begin <= places) & (places < end))
        borders = np.unique(np.concatenate([borders, children]), axis=0)
        borders = borders[_steps(of, times, borders).argsort()[:GUESSES]]
    return of.deal(tuple(map(int, _layers(of, borders[:1])[0])))


def _layers(of: Stages, borders: Floats) -> Floats:
    return np.diff(borders, axis=1, prepend=0, append=of.layers)


def _steps(of: Stages, times: Floats, borders: Floats) -> Floats:
    layers = _layers(of, borders)
    within = layers.clip(0, of.layers)  # an empty stage has infinite cost
    steps: Floats = pipelined(times[np.arange(len(times)), within], of.shards, of.runs) + of.after[within[:, 0]]
    return steps
