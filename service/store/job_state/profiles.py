"""Persistence of profiling requests.

The API creates a request, and the controller completes it. The traces are in storage (storage/artifacts/profiles.py).
"""

from datetime import datetime

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.profile import Profile
from service.control.state.job import OVER, TRAINS
from service.errors import Conflict
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.job_state.requests import add_event
from service.store.lease import writing_as_leader
from service.store.repository import Repository, lock_job
from service.store.rows import columns_of, message_from
from workers.common.jobfolder.command import is_plain_script
from workers.common.messages.reason import Reason

PROFILES = (
    sa.select(t.profiles, t.jobs.c.phase, t.jobs.c.changed)
    .join(t.jobs, t.jobs.c.id == t.profiles.c.job)
    .order_by(t.profiles.c.id)
)
ACTIVE_PROFILES = PROFILES.where(t.profiles.c.ended.is_(None), t.jobs.c.phase.not_in(OVER))


class ProfileStore(Repository):
    """Repository of profiling requests."""

    def begin(self, job: str, steps: int, now: datetime) -> int:
        """Request a profile of a job's next steps, and return its id.

        Raises Conflict if the job runs a plain script, is not training, or is already being profiled.
        """
        with writing(self._engine) as connection:
            row = lock_job(connection, job)  # serializes concurrent requests
            if is_plain_script(row.spec):
                raise Conflict(Reason.of("profile_script", job=job))
            if row.phase in OVER:
                raise Conflict(Reason.of("profile_job_ended", job=job, phase=row.phase))
            if row.phase not in TRAINS:
                raise Conflict(Reason.of("profile_not_training", job=job, phase=row.phase))
            if any(
                profile.ended is None for profile in _load_profiles(connection, PROFILES.where(t.profiles.c.job == job))
            ):
                raise Conflict(Reason.of("profile_in_progress", job=job))
            values = {"job": job, "steps": steps, "created": now}
            insert = sa.insert(t.profiles).values(**values).returning(t.profiles.c.id)
            profile_id = connection.execute(insert).scalar_one()
            add_event(connection, job, now, "PROFILE", Reason.of("asks_profile", steps=steps))
            return int(profile_id)

    def list_active(self) -> dict[str, Profile]:
        """Return the open profile of each job that has not ended."""
        with reading(self._engine) as connection:
            active = _load_profiles(connection, ACTIVE_PROFILES)
        return {profile.job: profile for profile in active}

    def of(self, job: str) -> tuple[Profile, ...]:
        """Return a job's profiles, the oldest first."""
        with reading(self._engine) as connection:
            return _load_profiles(connection, PROFILES.where(t.profiles.c.job == job))

    def end(self, profile: Profile, reason: Reason, term: int, now: datetime) -> None:
        """Mark a profile as ended."""
        with writing_as_leader(self._engine, term) as connection:
            where = t.profiles.c.id == profile.id
            connection.execute(sa.update(t.profiles).where(where).values(ended=now, **columns_of("said", reason)))


def _load_profiles(connection: Connection, query: sa.Executable) -> tuple[Profile, ...]:
    rows = connection.execute(query).mappings()
    return tuple(
        # A profile ends with its job.
        Profile(
            row["id"],
            row["job"],
            row["steps"],
            row["created"],
            row["ended"] or (row["changed"] if row["phase"] in OVER else None),
            message_from(row, "said"),
        )
        for row in rows
    )
