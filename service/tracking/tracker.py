"""Export of job metrics to TensorBoard and MLflow.

It runs in a separate process, so that a slow disk or server cannot block jobs. Progress is not persisted: after a
restart, each incomplete export starts over. The tracker stores only completion flags and failure events.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Protocol

import structlog

from service.clock import utc_now
from service.control.state.job import TERMINAL
from service.errors import StoreUnavailable
from service.settings import Settings
from service.store.engine import open_databases
from service.store.job_state.webhook_outbox import DeliveryOutbox
from service.store.job_state.webhooks import WebhookStore
from service.store.tracking import Point, Tracked, TrackStore
from service.webhooks.deliverer import Deliverer

POLL_SECONDS = 1.0
STEPS_PER_COPY = 5000

RETRY_AFTER = timedelta(seconds=30)
"""Retry delay after a failed export."""

log = structlog.get_logger()


class MetricWriter(Protocol):
    """A destination for one job's metrics. A new writer receives all points again, and must not duplicate them."""

    def add(self, points: Sequence[Point]) -> None:
        """Write the points, raising an exception if any cannot be written."""
        ...

    def end(self, job: Tracked) -> None:
        """Finalize the export after the job has ended and all points are written."""
        ...

    def close(self) -> None:
        """Release the writer's resources."""
        ...


Place = tuple[str, str]
"""A job id and one destination from its `track` field."""


@dataclass(slots=True)
class _Export:
    """An export in progress."""

    curves: MetricWriter
    step: int = -1
    """Last fully exported step."""
    count: int = 0
    """Number of exported points."""
    is_done: bool = False


@dataclass(slots=True)
class Tracker:
    """Exports the metrics of every job that sets `track`."""

    store: TrackStore
    begin: Callable[[str, Tracked], MetricWriter]
    """Opens a writer for a destination and a job."""
    now: Callable[[], datetime]
    copies: dict[Place, _Export] = field(default_factory=dict)
    not_before: dict[Place, datetime] = field(default_factory=dict)
    """When to try again after a failure."""

    def run_once(self) -> None:
        """Export the new points of every job."""
        jobs = self.store.open()
        self._release_deleted({job.id for job in jobs})
        for job in jobs:
            places = [(job.id, name) for name in dict.fromkeys(job.track)]
            for place in places:
                if self.not_before.get(place, self.now()) <= self.now():
                    self._try_export(job, place)
            if all(place in self.copies and self.copies[place].is_done for place in places):
                self.store.close(job.id)
                for place in places:
                    del self.copies[place]

    def _release_deleted(self, existing: set[str]) -> None:
        """Close the writers of jobs that were deleted during their export."""
        for place in [place for place in {*self.copies, *self.not_before} if place[0] not in existing]:
            self.not_before.pop(place, None)
            with suppress(Exception):  # the destination may have been deleted with the job
                self._drop(place)

    def _try_export(self, job: Tracked, place: Place) -> None:
        """Export a job's points to one destination, isolating errors from other jobs and destinations."""
        try:
            self._export_points(job, place)
            self.not_before.pop(place, None)
        except StoreUnavailable:
            raise
        except Exception as error:
            log.warning("metrics export failed", job=job.id, to=place[1], error=repr(error))
            with suppress(Exception):  # closing a broken writer may also fail
                self._drop(place)  # first, because a full disk also refuses the event
            if place not in self.not_before:
                text = f"metrics export to {place[1]} failed and will be retried: {error}"
                self.store.add_event(job.id, text[:2000], self.now())
            self.not_before[place] = self.now() + RETRY_AFTER

    def _export_points(self, job: Tracked, place: Place) -> None:
        export = self.copies.get(place)
        if export is None:
            export = _Export(self.begin(place[1], job))
            self.copies[place] = export
        if export.is_done:
            return
        is_over = job.phase in TERMINAL
        # Skip the latest step of a running job, since some of its metrics may not be stored yet.
        last = self.store.newest(job.id)
        if not is_over:
            last -= 1
        while export.step < last:
            until = min(export.step + STEPS_PER_COPY, last)
            points = self.store.points(job, export.step, until)
            export.curves.add(points)
            export.step = until
            export.count += len(points)
        if is_over and export.count == self.store.count(job.id):
            export.curves.end(job)
            export.is_done = True
        elif is_over:
            # A checkpoint supplied a lost rank's points for steps that were already exported, so start over.
            self._drop(place)

    def _drop(self, place: Place) -> None:
        if place in self.copies:
            self.copies.pop(place).curves.close()


def run_tracker(settings: Settings) -> int:
    """Export metrics and deliver webhooks until the process is terminated."""
    engine, bulk = open_databases(settings.database_url, settings.metrics_url, "tracker")
    outbox = DeliveryOutbox(engine)
    Deliverer(outbox, WebhookStore(engine), settings.home, outbox.read_clock).start()

    def begin(place: str, job: Tracked) -> MetricWriter:
        # Imported here since the libraries are large, and few jobs need them.
        from service.tracking.writers import EventFiles, MlflowRun

        return EventFiles(settings.tensorboard, job) if place == "tensorboard" else MlflowRun(settings.mlflow, job)

    tracker = Tracker(TrackStore(engine, bulk), begin, utc_now)
    while True:
        try:
            tracker.run_once()
        except StoreUnavailable as error:
            log.warning("waiting for the database", why=str(error))
        time.sleep(POLL_SECONDS)
