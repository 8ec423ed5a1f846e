"""Prediction of a pipeline's step time by simulating the ranks' schedule (workers/numerics/schedules.py)."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from service.planning.cores import Rank, RankTask, Slowed, simulate_makespan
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
        Rank(alike, [*_generate_tasks(schedule, stages, micro_batch_count, rank)][::-1])
        for micro_batch_count, alike in copies.items()
        for rank in range(ranks)
    ]
    return simulate_makespan(all_, slowed)


def _generate_tasks(
    schedule: Schedule, stages: Sequence[StageCost], micro_batch_count: int, rank: int
) -> Iterator[RankTask]:
    """Yield one rank's tasks in schedule order."""
    ranks = len(stages) // count_virtual_stages(schedule)
    last = len(stages) - 1
    for each in schedule_passes(schedule, ranks, rank, range(micro_batch_count)):
        number = each.run * ranks + rank
        is_backward = isinstance(each, Backward)
        cost = stages[number]
        back = stages[number - 1].travel
        before, after = ((micro_batch_count, False, other, each.micro_batch) for other in (number - 1, number))
        if number == last:  # the last stage fuses its forward and backward passes
            if is_backward:
                yield RankTask(
                    before if last else None,
                    cost.backward,
                    cost.pause,
                    (micro_batch_count, True, number, each.micro_batch),
                    back,
                )
        elif is_backward:
            needed, given = ((micro_batch_count, True, other, each.micro_batch) for other in (number + 1, number))
            yield RankTask(needed, cost.backward, cost.pause * (1 - FORWARD), given, back)
        else:
            yield RankTask(before if number else None, cost.forward, cost.pause * FORWARD, after, cost.travel)
