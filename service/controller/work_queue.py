"""The reconciler's work queue, with timers, periodic resyncs and exponential backoff.

The queue is not persisted: reconciling a job restores its entries.
"""

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime, timedelta

INITIAL_BACKOFF = timedelta(seconds=1)
MAX_BACKOFF = timedelta(seconds=60)


@dataclass(frozen=True, slots=True)
class ReconcileBackoff:
    """A reconciliation error, with the duration and end of its backoff."""

    why: str
    delay: timedelta
    until: datetime


class WorkQueue:
    """Schedules the reconciliation of jobs."""

    def __init__(self) -> None:
        self._now: set[str] = set()
        self._timers: dict[str, datetime] = {}
        self._resyncs: dict[str, datetime] = {}
        self._backoffs: dict[str, ReconcileBackoff] = {}

    @property
    def jobs(self) -> set[str]:
        """The jobs with a timer, a resync or a backoff."""
        return {*self._timers, *self._resyncs, *self._backoffs}

    def add_now(self, job: str) -> None:
        """Enqueue the job for the next iteration, which then starts immediately."""
        self._now.add(job)

    def add_at(self, job: str, moment: datetime | None, resync: datetime | None) -> None:
        """Set the job's timer (`moment`) and its next resync (`resync`). None clears either."""
        for times_by_job, when in ((self._timers, moment), (self._resyncs, resync)):
            if when is None:
                times_by_job.pop(job, None)
            else:
                times_by_job[job] = when

    def back_off(self, job: str, why: str, now: datetime, max_delay: timedelta = MAX_BACKOFF) -> bool:
        """Double the job's backoff after an error, up to `max_delay`. Return whether the error is new."""
        before = self._backoffs.get(job)
        delay = INITIAL_BACKOFF if before is None else min(max_delay, before.delay * 2)
        self._backoffs[job] = ReconcileBackoff(why, delay, now + delay)
        self.add_at(job, now + delay, None)
        return before is None or before.why != why

    def is_in_backoff(self, job: str, now: datetime) -> bool:
        """Return whether the job is in error backoff."""
        return job in self._backoffs and self._backoffs[job].until > now

    def recover(self, job: str) -> None:
        """Reset the job's backoff after a successful reconciliation."""
        self._backoffs.pop(job, None)

    def take_due(self, now: datetime) -> set[str]:
        """Return the jobs that are due, and take those added by `add_now` off the queue."""
        due = self._now
        self._now = set()
        return due | {job for job, when in self._timers.items() if when <= now}

    def due_resyncs(self, now: datetime) -> list[str]:
        """Return the jobs whose resync is due, longest waiting first."""
        return [job for when, job in sorted((when, job) for job, when in self._resyncs.items() if when <= now)]

    def wait(self, now: datetime, min_resync_wait: timedelta, max_delay: timedelta) -> timedelta:
        """Return the time until the next job is due, capped at `max_delay`. Resyncs wait at least `min_resync_wait`."""
        if self._now:
            return timedelta(0)
        timers = [when - now for when in self._timers.values()]
        resyncs = [max(min_resync_wait, when - now) for when in self._resyncs.values()]
        return max(timedelta(0), min([max_delay, *timers, *resyncs]))

    def reset(self, jobs: Collection[str]) -> None:
        """Enqueue all jobs after a backward clock jump, which invalidates the timers."""
        self._now = set(jobs)
        self._timers = {}
        self._backoffs = {}

    def forget(self, job: str) -> None:
        """Remove a job that has ended."""
        self._now.discard(job)
        for times_by_job in (self._timers, self._resyncs, self._backoffs):
            times_by_job.pop(job, None)
