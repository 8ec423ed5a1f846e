"""How are jobs' curves copied to TensorBoard and MLflow?

By a process of its own, since a slow disk or server must not hold up jobs. What has been copied is not stored: a
tracker that starts copies the curves of each open job from the beginning. About a job it must write only that its
curves are copied, or why they are not.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Protocol

import structlog

from service.clock import utc_now
from service.control.state.phases import TERMINAL
from service.errors import StoreAway
from service.settings import Settings
from service.store.engine import open_databases
from service.store.tracking import Point, Tracked, TrackStore

POLL_SECONDS = 1.0
STEPS_PER_COPY = 5000

RETRY_AFTER = timedelta(seconds=30)
"""How long to wait after a failed copy."""

log = structlog.get_logger()


class Curves(Protocol):
    """A copy of one job's curves. A new copy takes every point again; a point that comes twice counts once."""

    def add(self, points: Sequence[Point]) -> None:
        """Copy these points; raise if one of them cannot be copied."""
        ...

    def end(self, job: Tracked) -> None:
        """Mark the copy as complete: the job has ended, and every point was added."""
        ...

    def close(self) -> None:
        """Release what the copy holds: nothing more is added to it."""
        ...


Place = tuple[str, str]
"""A job's id, and one of the places that its `track` names."""


@dataclass(slots=True)
class _Copy:
    """A copy under way."""

    curves: Curves
    step: int = -1
    """Up to this step all points are copied."""
    count: int = 0
    """How many points are copied."""
    is_done: bool = False


@dataclass(slots=True)
class Tracker:
    """Copies the points of every job that wants that."""

    store: TrackStore
    begin: Callable[[str, Tracked], Curves]
    """Begins a copy of a job's curves at a place."""
    now: Callable[[], datetime]
    copies: dict[Place, _Copy] = field(default_factory=dict)
    not_before: dict[Place, datetime] = field(default_factory=dict)
    """When to try again after a failure."""

    def turn(self) -> None:
        """Copy the new points of every job."""
        for job in self.store.open():
            places = [(job.id, name) for name in dict.fromkeys(job.track)]
            for place in places:
                if self.not_before.get(place, self.now()) <= self.now():
                    self._guarded(job, place)
            if all(place in self.copies and self.copies[place].is_done for place in places):
                self.store.close(job.id)
                for place in places:
                    del self.copies[place]

    def _guarded(self, job: Tracked, place: Place) -> None:
        """Copy a job's points to one place, and keep what fails in that from other jobs and places."""
        try:
            self._follow(job, place)
            self.not_before.pop(place, None)
        except StoreAway:
            raise
        except Exception as error:
            log.warning("curves are not copied", job=job.id, to=place[1], error=repr(error))
            if place not in self.not_before:
                text = f"its curves do not come to {place[1]}, which is tried again: {error}"
                self.store.say(job.id, text[:2000], self.now())
            self.not_before[place] = self.now() + RETRY_AFTER
            with suppress(Exception):  # to close a broken copy may fail, too
                self._drop(place)

    def _follow(self, job: Tracked, place: Place) -> None:
        copy = self.copies.get(place)
        if copy is None:
            copy = self.copies[place] = _Copy(self.begin(place[1], job))
        if copy.is_done:
            return
        is_over = job.phase in TERMINAL
        # Without the newest step while the job goes on: some of its metrics may not be stored yet.
        last = self.store.newest(job.id) - (not is_over)
        while copy.step < last:
            until = min(copy.step + STEPS_PER_COPY, last)
            points = self.store.points(job, copy.step, until)
            copy.curves.add(points)
            copy.step, copy.count = until, copy.count + len(points)
        if is_over and copy.count == self.store.count(job.id):
            copy.curves.end(job)
            copy.is_done = True
        elif is_over:
            # A checkpoint brought points of a lost rank, of steps that were copied before: copy all again.
            self._drop(place)

    def _drop(self, place: Place) -> None:
        if place in self.copies:
            self.copies.pop(place).curves.close()


def run_tracker(settings: Settings) -> int:
    """Copy until told to end."""
    engine, bulk = open_databases(settings.database_url, settings.metrics_url)

    def begin(place: str, job: Tracked) -> Curves:
        # Imported here since the libraries are large, and few jobs need them.
        from service.tracking.curves import EventFiles, MlflowRun

        return EventFiles(settings.tensorboard, job) if place == "tensorboard" else MlflowRun(settings.mlflow, job)

    tracker = Tracker(TrackStore(engine, bulk), begin, utc_now)
    while True:
        try:
            tracker.turn()
        except StoreAway as error:
            log.warning("waiting for the database", why=str(error))
        time.sleep(POLL_SECONDS)
