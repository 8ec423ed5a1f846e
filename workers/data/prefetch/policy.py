"""Rules for when prefetching pays off: pure functions of measured step times."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

MIN_BATCH_SECONDS = 1e-3
"""Reading a micro-batch must take this long to outweigh its transfer between processes."""
MIN_READ_SHARE = 0.05
MAX_SLOWDOWN = 1.03
"""Equal step times keep the worker: the gain appears only once the slowest peer prefetches too."""


@dataclass(frozen=True, slots=True)
class StepTime:
    """The seconds that one step took, and spent reading samples."""

    total: float
    reading: float


def summarize_steps(steps: Sequence[StepTime]) -> StepTime:
    """Return the medians, which ignore compilations and evaluations."""
    return StepTime(median(step.total for step in steps), median(step.reading for step in steps))


def is_input_bound(step: StepTime, batches: int) -> bool:
    """Return whether reading is slow enough to try a worker."""
    return batches > 0 and step.reading >= max(MIN_BATCH_SECONDS * batches, MIN_READ_SHARE * step.total)


def is_slower(trial: StepTime, baseline: StepTime) -> bool:
    """Return whether the worker slows training down, as it can on a node without a free core."""
    return trial.total > MAX_SLOWDOWN * baseline.total
