"""Pipeline schedules: 1F1B, GPipe and interleaved 1F1B.

The schedule does not affect the result, because gradients are always accumulated in micro-batch order.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

Schedule = Literal["1f1b", "gpipe", "interleaved"]
VIRTUAL_STAGES = 2
"""Virtual stages per rank in the interleaved schedule, which shrinks the pipeline bubble."""
FORWARD = 1 / 3
"""The fraction of a micro-batch's artificial delay (`pace_ms`) spent in the forward pass."""


@dataclass(frozen=True, slots=True)
class Forward:
    """The forward pass of one micro-batch through one virtual stage."""

    micro_batch: int
    run: int = 0
    """The index of the virtual stage on this rank."""


@dataclass(frozen=True, slots=True)
class Backward:
    """The backward pass of one micro-batch through one virtual stage."""

    micro_batch: int
    run: int = 0


Pass = Forward | Backward


def count_virtual_stages(schedule: Schedule) -> int:
    """Return the number of virtual stages per rank."""
    return VIRTUAL_STAGES if schedule == "interleaved" else 1


@lru_cache(maxsize=8)
def schedule_passes(schedule: Schedule, stages: int, stage: int, micro_batches: range) -> tuple[Pass, ...]:
    """Return a stage's forward and backward passes in execution order.

    GPipe runs all forward passes first. 1F1B alternates after a warmup of two micro-batches per later stage; one would
    not hide the transfer latency. In every schedule, the last stage runs backward immediately.
    """
    if schedule == "interleaved":
        return _interleaved(stages, stage, micro_batches)
    later_stages = stages - 1 - stage
    warmup = len(micro_batches) if schedule == "gpipe" and later_stages else 2 * later_stages
    order: list[Pass] = []
    for index, micro_batch in enumerate(micro_batches):
        order.append(Forward(micro_batch))
        if index >= warmup:
            order.append(Backward(micro_batches[index - warmup]))
    return (*order, *(Backward(micro_batch) for micro_batch in micro_batches[max(0, len(micro_batches) - warmup) :]))


def _interleaved(stages: int, stage: int, micro_batches: Sequence[int]) -> tuple[Pass, ...]:
    """Return one rank's interleaved 1F1B schedule.

    Micro-batches pass through each virtual stage in groups of `stages`. The warmup is long enough for gradients to
    arrive when they are needed.
    """
    groups = [micro_batches[begin : begin + stages] for begin in range(0, len(micro_batches), stages)]
    forward = [Forward(micro_batch, run) for group in groups for run in range(VIRTUAL_STAGES) for micro_batch in group]
    backward = [
        Backward(micro_batch, run)
        for group in groups
        for run in reversed(range(VIRTUAL_STAGES))
        for micro_batch in group
    ]
    rest = len(micro_batches) % stages  # an incomplete last group needs a longer warmup to avoid deadlock
    warmup = min(len(forward), 2 * (stages - 1 - stage) + (VIRTUAL_STAGES - 1) * stages + max(0, rest - 1))
    order: list[Pass] = [*forward[:warmup]]
    for index, each in enumerate(forward[warmup:]):
        order += [each, backward[index]]
    return (*order, *backward[len(forward) - warmup :])
