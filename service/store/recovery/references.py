"""The rows that refer to stored files or to the key of the secrets, and their repair after a restore.

Only columns of the baseline schema (backup.py) are used, because a restored database has not been migrated yet.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime

import sqlalchemy as sa

from service.control.state.job import GenerationState, HostState, Phase
from service.errors import StorageMismatch
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.inputs import is_held, release_inputs
from service.store.ownership import MARKER, OwnershipStore
from service.store.repository import Repository
from service.store.rows import columns_of
from service.store.tables.cleanup import job_storage, tombstones
from service.store.tables.identity import team_secrets
from service.store.tables.webhooks import webhooks
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.interface import Storage

RESTORED = "RESTORED"
"""The outcome of a generation that a restore has ended or skipped."""


@dataclass(frozen=True, slots=True)
class JobFiles:
    """What a job's rows say about its files."""

    id: str
    name: str
    phase: Phase
    bundle: str
    data: Collection[str]
    checkpoints: Mapping[int, int]
    """The step of each checkpoint that was not deleted, by number."""
    is_branch: bool

    @property
    def label(self) -> str:
        """The id and the name, for a report."""
        return f"{self.id} ({self.name})"


@dataclass(frozen=True, slots=True)
class References:
    """A consistent view of the jobs, newest first, and of what housekeeping will delete."""

    jobs: Mapping[str, JobFiles]
    deleted: Collection[str]
    is_held: bool
    """Whether a restore has suspended the collection of unused inputs."""


class ReferenceStore(Repository):
    """The repository for comparing the database with the storage. Its writes need a stopped service."""

    def load(self) -> References:
        """Return all references to files."""
        jobs = t.jobs.c
        saved = t.checkpoints.c
        wanted = sa.select(
            jobs.id, jobs.name, jobs.phase, *(jobs.spec[name] for name in ("bundle", "data", "start_from"))
        )
        steps: dict[str, dict[int, int]] = {}
        with reading(self._engine) as connection:
            for row in connection.execute(sa.select(saved.job, saved.number, saved.step).where(~saved.is_deleted)):
                steps.setdefault(row.job, {})[row.number] = row.step
            found = {
                job: JobFiles(
                    job, name, Phase(phase), bundle, tuple((data or {}).values()), steps.get(job, {}), bool(start)
                )
                for job, name, phase, bundle, data, start in connection.execute(wanted.order_by(jobs.created.desc()))
            }
            return References(found, set(connection.scalars(sa.select(tombstones.c.job))), is_held(connection))

    def check_ownership(self, storage: Storage, root: str) -> None:
        """Raise StorageMismatch if the storage belongs to another database, or has lost its marker."""
        found = OwnershipStore(self._engine, storage, root).check()
        if found.marker is None and found.tie.storage == root:
            remedy = "mount the storage, or copy it back. If it is complete, restart Muster"
            raise StorageMismatch(f"{root} lacks {MARKER}, so it may be an empty mount point; {remedy}")

    def list_secrets(self) -> list[tuple[str, str, bytes]]:
        """Return the team, the name and the ciphertext of every secret."""
        wanted = sa.select(team_secrets.c.team, team_secrets.c.name, team_secrets.c.ciphertext)
        with reading(self._engine) as connection:
            return sorted((row.team, row.name, row.ciphertext) for row in connection.execute(wanted))

    def list_webhooks(self) -> list[tuple[str, str, bytes]]:
        """Return the team, the id and the ciphertext of every webhook."""
        wanted = sa.select(webhooks.c.team, webhooks.c.id, webhooks.c.ciphertext)
        with reading(self._engine) as connection:
            return sorted((row.team, row.id, row.ciphertext) for row in connection.execute(wanted))

    def set_deleted(self, job: str, numbers: Collection[int], *, is_deleted: bool = True) -> None:
        """Mark checkpoints as deleted, or as stored again."""
        saved = t.checkpoints.c
        with writing(self._engine) as connection:
            update = sa.update(t.checkpoints).where(saved.job == job, saved.number.in_(list(numbers)))
            connection.execute(update.values(is_deleted=is_deleted))
            connection.execute(sa.delete(job_storage).where(job_storage.c.job == job))

    def add_checkpoints(self, job: str, entries: Collection[Checkpoint], now: datetime) -> None:
        """Record those of a job's stored checkpoints that have no row."""
        with writing(self._engine) as connection:
            known = set(connection.scalars(sa.select(t.checkpoints.c.number).where(t.checkpoints.c.job == job)))
            for entry in entries:
                if entry.number not in known:
                    values = {"number": entry.number, "step": entry.step, "generation": entry.generation}
                    connection.execute(sa.insert(t.checkpoints).values(job=job, at=now, **values))

    def skip_generations(self, job: str, newest: int, now: datetime, why: Reason = NOTHING) -> None:
        """Make a job continue after `newest`, the latest generation in its lineage.

        A reused number would find its old seal and resume from an old checkpoint, and the later seals would invalidate
        the checkpoints that it saves.
        """
        rows = t.generations.c
        reason = why or Reason.of("database_restored")
        ended = {"state": GenerationState.ENDED.value, "ended_at": now, "outcome": RESTORED}
        ended |= columns_of("cause", reason)
        launching = (t.jobs.c.id == job, t.jobs.c.phase == Phase.LAUNCHING.value, t.jobs.c.generation <= newest)
        requeue = sa.update(t.jobs).where(*launching).values(phase=Phase.WAITING.value, **columns_of("reason", reason))
        with writing(self._engine) as connection:
            if connection.execute(requeue).rowcount:  # the controller would launch its generation a second time
                connection.execute(sa.update(t.generations).where(rows.job == job, rows.ended_at.is_(None)), ended)
                connection.execute(sa.update(t.hosts).where(t.hosts.c.job == job).values(state=HostState.GONE.value))
            if newest > (connection.scalar(sa.select(sa.func.max(rows.number)).where(rows.job == job)) or 0):
                values = {"job": job, "number": newest, "planned_at": now, "secret": "", **columns_of("why", reason)}
                connection.execute(
                    sa.insert(t.generations).values(hosts=[], addresses=[], seconds={}, **values, **ended)
                )

    def set_wait_reason(self, job: str, why: Reason) -> None:
        """Replace the reason of a waiting job while no controller runs."""
        is_waiting = (t.jobs.c.id == job, t.jobs.c.phase == Phase.WAITING.value)
        with writing(self._engine) as connection:
            connection.execute(sa.update(t.jobs).where(*is_waiting).values(**columns_of("reason", why)))

    def release_inputs(self) -> None:
        """Resume the collection of unused inputs."""
        with writing(self._engine) as connection:
            release_inputs(connection)
