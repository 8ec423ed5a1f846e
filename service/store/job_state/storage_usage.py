"""The repository of storage measurements: a cache per ended job, and the latest total per team."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import sqlalchemy as sa

from service.control.state.job import Phase
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.job_state.retention import IS_PRUNED
from service.store.repository import Repository
from service.store.tables.cleanup import job_storage, team_storage

BATCH_JOBS = 500
CACHE_FORMAT = 2
"""Changes with the categories, so that the measurements of earlier releases are repeated."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """A job's files in bytes."""

    exclusive: dict[str, int]
    """The total of the files that only this job has, by category."""
    shared: dict[str, dict[str, int]]
    """The size of each file that other jobs may also have, by category and identity."""


@dataclass(frozen=True, slots=True)
class StoredJob:
    """A job whose storage is measured."""

    id: str
    name: str
    team: str
    phase: Phase
    changed: datetime
    bundle: str
    data: Collection[str]
    version: str
    """Changes whenever an ended job's files do, or a new job links to them."""
    cached: Sizes | None


class StorageUsageStore(Repository):
    """Caches measurements. All of its rows can be recomputed."""

    def list_jobs(self, teams: Collection[str] | None) -> tuple[list[str], list[StoredJob]]:
        """Return the names of these teams, or of all for None, and their jobs, oldest first."""
        jobs = t.jobs.c
        saved = t.checkpoints.c
        kept = sa.select(sa.func.count()).where(saved.job == jobs.id, ~saved.is_deleted).scalar_subquery()
        names = sa.select(t.teams.c.name).where(sa.true() if teams is None else t.teams.c.name.in_(list(teams)))
        wanted = (
            sa.select(
                jobs.id,
                jobs.name,
                jobs.team,
                jobs.phase,
                jobs.changed,
                jobs.is_tracked,
                job_storage.c.version,
                job_storage.c.sizes,
                kept.label("kept"),
                IS_PRUNED.label("is_pruned"),
                *(jobs.spec[field].label(field) for field in ("bundle", "data", "start_from")),
            )
            .select_from(t.jobs.outerjoin(job_storage))
            .where(jobs.team.in_(names))
        )
        with reading(self._engine) as connection:
            found = list(connection.scalars(names))
            rows = connection.execute(wanted.order_by(jobs.created, jobs.id)).all()
        teams_of = {row.id: row.team for row in rows}
        sources = [(row.start_from["job"], row) for row in rows if row.start_from]
        last_child = {source: row.id for source, row in sources if teams_of.get(source) == row.team}
        return found, [_parse_job(row, last_child.get(row.id, "")) for row in rows]

    def cache_sizes(self, measured: Sequence[tuple[StoredJob, Sizes]]) -> None:
        """Store measurements, except those of jobs that have been deleted meanwhile."""
        for begin in range(0, len(measured), BATCH_JOBS):
            rows = {
                job.id: {
                    "job": job.id,
                    "version": job.version,
                    "sizes": {"own": sizes.exclusive, "shared": sizes.shared},
                }
                for job, sizes in measured[begin : begin + BATCH_JOBS]
            }
            existing = sa.select(t.jobs.c.id).where(t.jobs.c.id.in_(rows)).order_by(t.jobs.c.created, t.jobs.c.id)
            with writing(self._engine) as connection:
                if jobs := connection.scalars(existing.with_for_update()).all():
                    connection.execute(sa.delete(job_storage).where(job_storage.c.job.in_(jobs)))
                    connection.execute(sa.insert(job_storage), [rows[job] for job in jobs])

    def forget_sizes(self, job: str) -> None:
        """Discard a job's cached measurement, after files were added."""
        with writing(self._engine) as connection:
            connection.execute(sa.delete(job_storage).where(job_storage.c.job == job))

    def publish_totals(self, totals: Mapping[str, int]) -> None:
        """Store the bytes that each team uses."""
        with writing(self._engine) as connection:
            teams = connection.scalars(sa.select(t.teams.c.name).order_by(t.teams.c.name).with_for_update()).all()
            connection.execute(sa.delete(team_storage))
            if rows := [{"team": team, "bytes": totals[team]} for team in teams if team in totals]:
                connection.execute(sa.insert(team_storage), rows)

    def read_totals(self) -> dict[str, int]:
        """Return the bytes that each team used at the last housekeeping run, without accessing the storage."""
        with reading(self._engine) as connection:
            return {row.team: row.bytes for row in connection.execute(sa.select(team_storage))}


def _parse_job(row: sa.Row[Any], last_child: str) -> StoredJob:
    version = f"{CACHE_FORMAT}:{row.kept}.{row.is_pruned:d}.{row.is_tracked}.{last_child}"
    cached = Sizes(row.sizes["own"], row.sizes["shared"]) if row.version == version else None
    data = tuple((row.data or {}).values())
    return StoredJob(row.id, row.name, row.team, Phase(row.phase), row.changed, row.bundle, data, version, cached)
