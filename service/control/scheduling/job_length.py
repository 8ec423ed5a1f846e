"""Classification of elastic jobs by their remaining training time, so that short jobs do not queue behind long ones.

A new job counts as short until it has measured its step time. A long job yields its place only for a bounded time,
and only if it can grow to make up for that.
"""

from datetime import datetime, timedelta
from typing import NamedTuple

from service.control.scheduling.speedup import StepDivision, predict_sizes
from service.control.state.job import Job

LONG_SECONDS = 3 * 3600.0
"""Remaining training time at the minimum size from which a job is long."""
MAX_DELAY_FRACTION = 0.25
"""A long job yields until it has waited, in total, for this fraction of its remaining training time."""


class JobLength(NamedTuple):
    """A job's class. With the defaults, it neither passes long jobs nor yields to short ones."""

    is_short: bool = False
    yields_until: datetime | None = None
    """For a long job that still yields, when to classify it again."""


def classify_length(job: Job, now: datetime) -> JobLength:
    """Return the class of a job that the elastic policy sizes. It does not depend on the job's phase."""
    if not job.step_times:
        return JobLength(is_short=True)
    min_ranks = job.spec.min_ranks
    (size,) = predict_sizes(StepDivision.of(job.spec), min_ranks, min_ranks, 0, job.step_times)
    seconds = (job.steps_total - job.step) * size.across_nodes
    if job.spec.max_runtime is not None:
        seconds = min(seconds, job.spec.max_runtime - job.runtime_at(now))
    if seconds < LONG_SECONDS:
        return JobLength(is_short=True)
    waited = (now - job.created).total_seconds() - job.runtime_at(now)
    patience = seconds * MAX_DELAY_FRACTION - waited
    can_grow = job.spec.max_ranks > min_ranks
    if patience < 1 or not can_grow:
        return JobLength()
    # The cap keeps a nearly endless job within the range of dates.
    return JobLength(yields_until=now + timedelta(seconds=min(patience, LONG_SECONDS)))
