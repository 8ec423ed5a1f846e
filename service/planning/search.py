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
GUESSES = 32
ROUNDS = 40
"""The population size and the generation count of the genetic search."""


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
        return tuple((many, int(self.seconds[stage, many].argmin())) for stage, many in enumerate(layers))

    def step(self, partition: Partition) -> float:
        """Return the step time of a partition."""
        times = np.array([self.seconds[stage, many, way] for stage, (many, way) in enumerate(partition)])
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


def exhaustive(of: Stages) -> Partition | None:
    """Evaluate every partition. Raises ValueError if there are too many."""
    count, _, ways = of.seconds.shape
    if comb(of.layers - 1, count - 1) * ways**count > MAX_WAYS:
        raise ValueError(
            f"exhaustive search would try over {MAX_WAYS:,} partitions of {of.layers} layers into {count} stages; "
            "use --search dynamic, which finds the same optimum"
        )
    deals = (
        tuple(zip(layers, modes, strict=True))
        for layers in _enumerate_partitions(of.layers, count)
        for modes in product(range(ways), repeat=count)
    )
    best = min(deals, key=of.step, default=None)
    return best if best and np.isfinite(of.step(best)) else None


def _enumerate_partitions(layers: int, stages: int) -> Iterator[tuple[int, ...]]:
    for borders in combinations(range(1, layers), stages - 1):
        yield tuple(end - begin for begin, end in pairwise((0, *borders, layers)))


def greedy(of: Stages) -> Partition | None:
    """Assign each layer in turn to the stage with the lowest resulting time."""
    times = of.seconds.min(axis=2)
    stages = np.arange(len(times))
    layers = np.ones(len(times), dtype=int)
    for _ in range(of.layers - len(times)):
        layers[times[stages, np.minimum(layers + 1, of.layers)].argmin()] += 1
    partition = of.deal(tuple(map(int, layers)))
    return partition if np.isfinite(of.step(partition)) else None


def dynamic(of: Stages) -> Partition | None:
    """Find the optimum by dynamic programming: minimize the total stage time for each bottleneck bound."""
    times = of.seconds.min(axis=2)
    limits = np.unique(times[np.isfinite(times)])
    low = 0
    high = len(limits)
    while low < high:  # binary search for the smallest feasible bound
        middle = (low + high) // 2
        most = (times <= limits[middle]).sum(axis=1)
        low, high = (low, middle) if most.all() and most.sum() >= of.layers else (middle + 1, high)
    if low == len(limits):
        return None
    best = None
    least = np.inf
    lower = _least_sum(times, of.after, limits[-1])[0]
    for limit in limits[low:]:
        if lower + (of.micro_batch_count - 1) * limit >= least:
            break  # no larger bound can improve the result
        partition = of.deal(_least_sum(times, of.after, limit)[1])
        if (seconds := of.step(partition)) < least:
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
        few = np.arange(1, most + 1)
        before = np.arange(layers + 1)[:, None] - few
        each = np.where(before > 0, sums[before], np.inf) + np.where(stage[few] <= limit, stage[few], np.inf)
        best_counts.append(each.argmin(axis=1) + 1)
        sums = each.min(axis=1)
    left = layers
    assigned = list[int]()
    for choice in reversed(best_counts):
        assigned.append(int(choice[left]))
        left -= assigned[-1]
    return float(sums[layers]), (left, *reversed(assigned))


def genetic(of: Stages) -> Partition | None:
    """Return the best partition found, starting from the greedy one and perturbations of the even one.

    The seed is fixed, so the result is deterministic. It is not guaranteed to be optimal.
    """
    if (first := greedy(of)) is None:
        return None
    chance = np.random.default_rng(0)
    count = len(of.seconds)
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
    steps: Floats = (
        pipelined(times[np.arange(len(times)), within], of.micro_batch_count, of.runs) + of.after[within[:, 0]]
    )
    return steps
