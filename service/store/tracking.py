"""Database access for metrics export to TensorBoard and MLflow."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Engine

from service.control.state.job import Phase
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.job_state.requests import add_event
from service.store.repository import lock_job_if_exists
from service.store.telemetry.metrics import Series, count_points, find_points, last_step
from workers.common.messages.reason import Reason


@dataclass(frozen=True, slots=True)
class Tracked:
    """A job whose metrics are exported to the destinations in `track`."""

    id: str
    name: str
    created: datetime
    phase: Phase
    track: Sequence[str]
    params: Mapping[str, Any]
    labels: Mapping[str, str]
    result: Mapping[str, Any] | None


@dataclass(frozen=True, slots=True)
class Point:
    """A metric point. Its value may be NaN."""

    name: str
    step: int
    value: float
    at: datetime


class TrackStore:
    """The tracker's repository."""

    def __init__(self, engine: Engine, bulk: Engine) -> None:
        self._engine = engine
        self._bulk = bulk

    def open(self) -> list[Tracked]:
        """Return the jobs with an incomplete export, oldest first."""
        columns = t.jobs.c["id", "name", "created", "phase", "spec", "result"]
        wanted = sa.select(*columns).where(t.jobs.c.is_tracked.is_(False)).order_by(t.jobs.c.created)
        with reading(self._engine) as connection:
            return [_parse_job(row) for row in connection.execute(wanted)]

    def newest(self, job: str) -> int:
        """Return the highest step that has a point, -1 when none has."""
        with reading(self._bulk) as connection:
            return last_step(connection, job)

    def points(self, job: Tracked, after: int, until: int) -> list[Point]:
        """Return the job's points in the step range (after, until], in order."""
        with reading(self._bulk) as connection:
            rows = find_points(connection, job.id, Series(after=after, until=until, limit=None))
        return [Point(row["name"], row["step"], row["value"], row["at"] or job.created) for row in rows]

    def count(self, job: str) -> int:
        """Return how many points the job has."""
        with reading(self._bulk) as connection:
            return count_points(connection, job)

    def close(self, job: str) -> None:
        """Mark the job's export as complete."""
        with writing(self._engine) as connection:
            connection.execute(sa.update(t.jobs).where(t.jobs.c.id == job).values(is_tracked=True))

    def add_event(self, job: str, text: str, now: datetime) -> None:
        """Report an export failure as a job event, unless the job has been deleted."""
        with writing(self._engine) as connection:
            if lock_job_if_exists(connection, job):
                add_event(connection, job, now, "TRACKING", Reason(text))


def _parse_job(row: sa.Row[Any]) -> Tracked:
    spec = row.spec
    return Tracked(
        row.id,
        row.name,
        row.created,
        Phase(row.phase),
        spec.get("track", []),
        spec.get("params", {}),
        spec.get("labels", {}),
        row.result,
    )
