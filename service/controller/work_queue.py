"""The reconciler's work queue, with timers, periodic resyncs and exponential backoff.

The queue is not persisted: reconciling a job restores its entries.
"""

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime, timedelta

FIRST_REST = timedelta(seconds=1)
LONGEST_REST = timedelta(seconds=60)


@dataclass(frozen=True, slots=True)
class Trouble:
    """A reconciliation error, with the duration and end of its backoff."""

    why: str
    rest: timedelta
    until: datetime


class WorkQueue:
    """Schedules the reconciliation of jobs."""

    def __init__(self) -> None:
        self._now: set[str] = set()
        self._moments: dict[str, datetime] = {}
        self._rounds: dict[str, datetime] = {}
        self._troubles: dict[str, Trouble] = {}

    @property
    def jobs(self) -> set[str]:
        """The jobs with a timer, a resync or a backoff."""
        return {*self._moments, *self._rounds, *self._troubles}

    def add_now(self, job: str) -> None:
        """Enqueue the job for the next iteration, which then starts immediately."""
        self._now.add(job)

    def add_at(self, job: str, moment: datetime | None, round_: datetime | None) -> None:
        """Set the job's timer (`moment`) and its next resync (`round_`). None clears either."""
        for kept, when in ((self._moments, moment), (self._rounds, round_)):
            if when is None:
                kept.pop(job, None)
            else:
                kept[job] = when

    def back_off(self, job: str, why: str, now: datetime) -> bool:
        """Double the job's backoff after an error. Return whether the error is new."""
        before = self._troubles.get(job)
        rest = FIRST_REST if before is None else min(LONGEST_REST, before.rest * 2)
        self._troubles[job] = Trouble(why, rest, now + rest)
        self.add_at(job, now + rest, None)
        return before is None or before.why != why

    def rests(self, job: str, now: datetime) -> bool:
        """Return whether the job is in error backoff."""
        return job in self._troubles and self._troubles[job].until > now

    def recover(self, job: str) -> None:
        """Reset the job's backoff after a successful reconciliation."""
        self._troubles.pop(job, None)

    def take_due(self, now: datetime) -> set[str]:
        """Return the jobs that are due, and take those added by `add_now` off the queue."""
        due, self._now = self._now, set()
        return due | {job for job, when in self._moments.items() if when <= now}

    def due_rounds(self, now: datetime) -> list[str]:
        """Return the jobs whose resync is due, longest waiting first."""
        return [job for when, job in sorted((when, job) for job, when in self._rounds.items() if when <= now)]

    def wait(self, now: datetime, least_round: timedelta, most: timedelta) -> timedelta:
        """Return the time until the next job is due, capped at `most`. Resyncs wait at least `least_round`."""
        if self._now:
            return timedelta(0)
        moments = [when - now for when in self._moments.values()]
        rounds = [max(least_round, when - now) for when in self._rounds.values()]
        return max(timedelta(0), min([most, *moments, *rounds]))

    def reset(self, jobs: Collection[str]) -> None:
        """Enqueue all jobs after a backward clock jump, which invalidates the timers."""
        self._now, self._moments, self._troubles = set(jobs), {}, {}

    def forget(self, job: str) -> None:
        """Remove a job that has ended."""
        self._now.discard(job)
        for kept in (self._moments, self._rounds, self._troubles):
            kept.pop(job, None)
