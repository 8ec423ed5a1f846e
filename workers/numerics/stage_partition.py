"""Balanced partitioning of a cell sequence into pipeline stages, by dynamic programming."""

from collections.abc import Sequence
from itertools import accumulate, pairwise

StageRanges = tuple[tuple[int, int], ...]
LAST_STAGE_COST = 0.7
"""Relative cost of a cell in the last stage, the only stage that does not recompute its forward pass."""


def partition_stages(seconds: Sequence[float], learns: Sequence[bool], speeds: Sequence[float]) -> StageRanges | None:
    """Return the cell ranges [begin, end) that minimize the time of the slowest stage.

    `seconds` is each cell's cost, `learns` whether it has trainable parameters, and `speeds` each stage's relative
    speed. Every stage needs a trainable cell; returns None if there are too few.
    """
    stages = len(speeds)
    totals = [0.0, *accumulate(seconds)]
    trainable_before = [0, *accumulate(map(int, learns))]
    cells = len(seconds)

    def cost(begin: int, end: int, stage: int) -> float:
        if trainable_before[begin] == trainable_before[end]:
            return float("inf")
        return (totals[end] - totals[begin]) * (LAST_STAGE_COST if stage == stages - 1 else 1.0) / speeds[stage]

    # best[end]: the bottleneck time and boundaries of the best partition of the first `end` cells.
    best: list[tuple[float, tuple[int, ...]]] = [(cost(0, end, 0), (0, end)) for end in range(cells + 1)]
    for stage in range(1, stages):
        best = [
            min(
                ((max(best[begin][0], cost(begin, end, stage)), (*best[begin][1], end)) for begin in range(end)),
                default=(float("inf"), ()),
            )
            for end in range(cells + 1)
        ]
    slowest, borders = best[cells]
    return tuple(pairwise(borders)) if slowest < float("inf") else None


def compute_stage_loads(seconds: Sequence[float], borders: Sequence[tuple[int, int]]) -> tuple[float, ...]:
    """Return each stage's fraction of the total compute time."""
    costs = [sum(seconds[begin:end]) for begin, end in borders]
    costs[-1] *= LAST_STAGE_COST
    return tuple(cost / sum(costs) for cost in costs)
