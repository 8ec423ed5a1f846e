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
    transfer_seconds: float = 0.0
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
    simulated = [
        Rank(alike, [*_generate_tasks(schedule, stages, micro_batch_count, rank)][::-1])
        for micro_batch_count, alike in copies.items()
        for rank in range(ranks)
    ]
    return simulate_makespan(simulated, slowed)


def _generate_tasks(
    schedule: Schedule, stages: Sequence[StageCost], micro_batch_count: int, rank: int
) -> Iterator[RankTask]:
    """Yield one rank's tasks in schedule order."""
    ranks = len(stages) // count_virtual_stages(schedule)
    last = len(stages) - 1
    for turn in schedule_passes(schedule, ranks, rank, range(micro_batch_count)):
        number = turn.run * ranks + rank
        is_backward = isinstance(turn, Backward)
        cost = stages[number]
        back = stages[number - 1].transfer_seconds
        # A tensor's key is the replica's micro-batch count, whether it is a gradient, its stage and its micro-batch.
        activation_in = (micro_batch_count, False, number - 1, turn.micro_batch) if number else None
        activation_out = micro_batch_count, False, number, turn.micro_batch
        gradient_in = micro_batch_count, True, number + 1, turn.micro_batch
        gradient_out = micro_batch_count, True, number, turn.micro_batch
        if number == last:  # the last stage fuses its forward and backward passes
            if is_backward:
                yield RankTask(activation_in, cost.backward, cost.pause, gradient_out, back)
        elif is_backward:
            yield RankTask(gradient_in, cost.backward, cost.pause * (1 - FORWARD), gradient_out, back)
        else:
            yield RankTask(activation_in, cost.forward, cost.pause * FORWARD, activation_out, cost.transfer_seconds)
