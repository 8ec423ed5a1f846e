"""Prediction of a pipeline's step time by simulating the ranks' schedule (workers/numerics/schedules.py)."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from service.planning.cores import Rank, Slowed, Task, simulate_makespan
from workers.numerics.schedules import FORWARD, Backward, Schedule, count_virtual_stages, schedule_passes


@dataclass(frozen=True, slots=True)
class StageCost:
    """A stage's cost per micro-batch, in seconds."""

    forward: float
    backward: float
    """Includes any recomputation and, in the last stage, the forward pass."""
    pause: float = 0.0
    """Sleep time that simulates compute."""
    travel: float = 0.0
    """Transfer time of a tensor to or from the next stage."""


def pipeline_seconds(
    schedule: Schedule,
    stages: Sequence[StageCost],
    copies: Mapping[int, int],
    slowed: Slowed = lambda ranks: 1.0,
) -> float:
    """Return the time until the last backward pass completes, in seconds.

    `copies` maps a micro-batch count to the number of data-parallel replicas that have it. `slowed` models CPU
    contention.
    """
    ranks = len(stages) // count_virtual_stages(schedule)
    all_ = [
        Rank(alike, [*_generate_tasks(schedule, stages, shards, rank)][::-1])
        for shards, alike in copies.items()
        for rank in range(ranks)
    ]
    return simulate_makespan(all_, slowed)


def _generate_tasks(schedule: Schedule, stages: Sequence[StageCost], shards: int, rank: int) -> Iterator[Task]:
    """Yield one rank's tasks in schedule order."""
    ranks = len(stages) // count_virtual_stages(schedule)
    last = len(stages) - 1
    for each in schedule_passes(schedule, ranks, rank, range(shards)):
        number = each.run * ranks + rank
        is_backward = isinstance(each, Backward)
        cost = stages[number]
        back = stages[number - 1].travel
        before, after = ((shards, False, other, each.shard) for other in (number - 1, number))
        if number == last:  # the last stage fuses its forward and backward passes
            if is_backward:
                yield Task(
                    before if last else None, cost.backward, cost.pause, (shards, True, number, each.shard), back
                )
        elif is_backward:
            needed, given = ((shards, True, other, each.shard) for other in (number + 1, number))
            yield Task(needed, cost.backward, cost.pause * (1 - FORWARD), given, back)
        else:
            yield Task(before if number else None, cost.forward, cost.pause * FORWARD, after, cost.travel)
