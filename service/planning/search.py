"""Pipeline partitioning: choosing each stage's layer count and recomputation mode to minimize step time.

Dynamic programming finds the optimum. The exhaustive, greedy and genetic searches exist for comparison.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import combinations, pairwise, product
from math import comb
from typing import Final

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Partition = tuple[tuple[int, int], ...]
"""Layer count and recomputation mode index of each stage."""
MAX_WAYS: Final = 100_000
"""Maximum number of partitions that the exhaustive search evaluates."""
# Parameters of the genetic search.
POPULATION = 32
GENERATIONS = 40


@dataclass(frozen=True, slots=True)
class Stages:
    """Cost tables of a partitioning problem."""

    seconds: Floats
    """Time per micro-batch, indexed by stage, layer count (from 0) and recomputation mode.

    It is nondecreasing in the layer count, and infinite for a stage that is empty or does not fit in memory.
    """
    after: Floats
    """Update time of the first stage, which finishes last, indexed by its layer count."""
    micro_batch_count: int
    runs: int = 1

    @property
    def layers(self) -> int:
        """Total number of layers."""
        return int(self.seconds.shape[1]) - 1

    def deal(self, layers: tuple[int, ...]) -> Partition:
        """Pair each stage's layer count with its fastest recomputation mode, which is always optimal."""
        return tuple((count, int(self.seconds[stage, count].argmin())) for stage, count in enumerate(layers))

    def step(self, partition: Partition) -> float:
        """Return the step time of a partition."""
        times = np.array([self.seconds[stage, count, mode] for stage, (count, mode) in enumerate(partition)])
        return float(pipelined(times, self.micro_batch_count, self.runs) + self.after[partition[0][0]])


Search = Callable[[Stages], Partition | None]
"""A search returns None if no partition fits in memory."""


def pipelined(times: Floats, micro_batch_count: int, runs: int = 1) -> Floats:
    """Return the pipeline's total time, given the stage times on the last axis.

    Stages are assumed never to idle after their first micro-batch. `runs` virtual stages per rank shorten the warmup.
    """
    rest = micro_batch_count - 1 / runs
    step: Floats = times.sum(axis=-1) / runs + (rest * times.max(axis=-1) if rest else 0.0)
    return step


def exhaustive(problem: Stages) -> Partition | None:
    """Evaluate every partition. Raises ValueError if there are too many."""
    count, _, mode_count = problem.seconds.shape
    if comb(problem.layers - 1, count - 1) * mode_count**count > MAX_WAYS:
        raise ValueError(
            f"exhaustive search would try over {MAX_WAYS:,} partitions of {problem.layers} layers into {count} stages; "
            "use --search dynamic, which finds the same optimum"
        )
    partitions = (
        tuple(zip(layers, modes, strict=True))
        for layers in _enumerate_partitions(problem.layers, count)
        for modes in product(range(mode_count), repeat=count)
    )
    best = min(partitions, key=problem.step, default=None)
    return best if best and np.isfinite(problem.step(best)) else None


def _enumerate_partitions(layers: int, stages: int) -> Iterator[tuple[int, ...]]:
    for borders in combinations(range(1, layers), stages - 1):
        yield tuple(end - begin for begin, end in pairwise((0, *borders, layers)))


def greedy(problem: Stages) -> Partition | None:
    """Assign each layer in turn to the stage with the lowest resulting time."""
    times = problem.seconds.min(axis=2)
    stages = np.arange(len(times))
    layers = np.ones(len(times), dtype=int)
    for _ in range(problem.layers - len(times)):
        layers[times[stages, np.minimum(layers + 1, problem.layers)].argmin()] += 1
    partition = problem.deal(tuple(map(int, layers)))
    return partition if np.isfinite(problem.step(partition)) else None


def dynamic(problem: Stages) -> Partition | None:
    """Find the optimum by dynamic programming: minimize the total stage time for each bottleneck bound."""
    times = problem.seconds.min(axis=2)
    limits = np.unique(times[np.isfinite(times)])
    low = 0
    high = len(limits)
    while low < high:  # binary search for the smallest feasible bound
        middle = (low + high) // 2
        most = (times <= limits[middle]).sum(axis=1)
        if most.all() and most.sum() >= problem.layers:
            high = middle
        else:
            low = middle + 1
    if low == len(limits):
        return None
    best = None
    least = np.inf
    lower = _least_sum(times, problem.after, limits[-1])[0]
    for limit in limits[low:]:
        if lower + (problem.micro_batch_count - 1) * limit >= least:
            break  # no larger bound can improve the result
        partition = problem.deal(_least_sum(times, problem.after, limit)[1])
        if (seconds := problem.step(partition)) < least:
            best = partition
            least = seconds
    return best


def _least_sum(times: Floats, after: Floats, limit: float) -> tuple[float, tuple[int, ...]]:
    """Return the minimum total stage time with no stage above `limit`, and the layer counts."""
    layers = times.shape[1] - 1
    sums = np.where(times[0] <= limit, times[0] + after, np.inf)
    best_counts = []
    for stage in times[1:]:
        most = max(1, int((stage <= limit).sum()))
        counts = np.arange(1, most + 1)
        before = np.arange(layers + 1)[:, None] - counts
        each = np.where(before > 0, sums[before], np.inf) + np.where(stage[counts] <= limit, stage[counts], np.inf)
        best_counts.append(each.argmin(axis=1) + 1)
        sums = each.min(axis=1)
    left = layers
    assigned: list[int] = []
    for choice in reversed(best_counts):
        assigned.append(int(choice[left]))
        left -= assigned[-1]
    return float(sums[layers]), (left, *reversed(assigned))


def genetic(problem: Stages) -> Partition | None:
    """Return the best partition found, starting from the greedy one and perturbations of the even one.

    The seed is fixed, so the result is deterministic. It is not guaranteed to be optimal.
    """
    if (first := greedy(problem)) is None:
        return None
    rng = np.random.default_rng(0)
    count = len(problem.seconds)
    places = np.arange(count - 1)
    borders = (places + 1) * problem.layers // count + rng.integers(-1, 2, (POPULATION, count - 1))
    times = problem.seconds.min(axis=2)
    borders[0] = np.cumsum([layers for layers, _ in first])[:-1]
    for _ in range(GENERATIONS):
        mothers, fathers = borders[rng.integers(0, len(borders), (2, POPULATION))]
        # Crossover averages two increasing boundary sequences, which yields another. Mutation moves one layer between
        # two stages, which shifts all boundaries between them.
        children = (mothers + fathers + rng.integers(0, 2, (POPULATION, 1))) // 2
        begin, end = np.sort(rng.integers(0, count, (2, POPULATION, 1)), axis=0)
        children += rng.choice([-1, 1], (POPULATION, 1)) * ((begin <= places) & (places < end))
        borders = np.unique(np.concatenate([borders, children]), axis=0)
        borders = borders[_steps(problem, times, borders).argsort()[:POPULATION]]
    return problem.deal(tuple(map(int, _layers(problem, borders[:1])[0])))


def _layers(problem: Stages, borders: Floats) -> Floats:
    return np.diff(borders, axis=1, prepend=0, append=problem.layers)


def _steps(problem: Stages, times: Floats, borders: Floats) -> Floats:
    layers = _layers(problem, borders)
    within = layers.clip(0, problem.layers)  # an empty stage has infinite cost
    steps: Floats = (
        pipelined(times[np.arange(len(times)), within], problem.micro_batch_count, problem.runs)
        + problem.after[within[:, 0]]
    )
    return steps
