"""The repository for job deletion.

One transaction deletes a job's rows from the main database and writes a tombstone. Housekeeping then removes its
metrics, logs and files, and repeats that until the tombstone expires, in case a late writer has added more.
"""

import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import partial

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.job import OVER
from service.errors import Conflict
from service.store import tables as t
from service.store.bulk_tables import BULK_JOB_TABLES
from service.store.engine import Engines, reading, shrink_file, writing, writing_in_turn
from service.store.inputs import InputStore
from service.store.job_state.checkpoints import CheckpointStore
from service.store.job_state.retention import RetentionStore, log_retention, refuse_kept_job
from service.store.job_state.storage_usage import StorageUsageStore
from service.store.job_state.summary import carry_over_counters
from service.store.repository import lock_job
from service.store.reserve import REQUESTS_SHARE, spend_reserve, spending_reserve
from service.store.tables.cleanup import job_storage, pruned_jobs, tombstones
from service.store.tables.identity import audit_log
from service.store.telemetry.logs import measure_lines
from workers.common.messages.reason import Reason

JOB_TABLES = (
    t.strikes,
    t.drills,
    t.profiles,
    t.ranks,
    t.epochs,
    t.checkpoints,
    t.events,
    t.hosts,
    t.generations,
    t.queue,
    pruned_jobs,
    job_storage,
)
"""The tables of the main database whose rows are deleted with their job, in foreign key order."""
BATCH_ROWS = 20_000
BATCH_PAUSE_SECONDS = 0.1
"""SQLite's waiting writers poll at this interval, so a shorter pause between batches could starve the controller."""


@dataclass(frozen=True, slots=True)
class Tombstone:
    """A deleted job."""

    job: str
    name: str
    deleted: datetime


class CleanupStore:
    """Deletes jobs from both databases, and holds the other repositories that housekeeping uses."""

    def __init__(self, engines: Engines) -> None:
        self._engine, self._bulk = engines
        self.retention = RetentionStore(self._engine)
        self.checkpoints = CheckpointStore(self._engine)
        self.inputs = InputStore(self._engine)
        self.usage = StorageUsageStore(self._engine)

    @spending_reserve
    def delete_job(
        self, job: str, now: datetime, retention_reason: str = "", *, spares_kept: bool = False
    ) -> Tombstone:
        """Replace a job's rows with a tombstone. Raises NotFound, or Conflict if the job is still in use.

        A deletion by retention is audited here, because it has no request.
        """
        with writing_in_turn(self._engine) as connection:
            row = lock_job(connection, job)
            if retention_reason or spares_kept:
                refuse_kept_job(row)
            _refuse_used_job(connection, job, row.phase)
            if retention_reason:
                log_retention(connection, job, "delete job", retention_reason, now)
            hosts = connection.execute(sa.select(t.hosts.c.number, t.hosts.c.node).where(t.hosts.c.job == job))
            values = {"name": row.name, "idempotency_key": row.idempotency_key, "hosts": [[*host] for host in hosts]}
            connection.execute(sa.insert(tombstones).values(job=job, deleted=now, **values))
            delete_rows(connection, job)
        return Tombstone(job, row.name, now)

    def list_tombstones(self, *, is_visited: bool) -> list[Tombstone]:
        """Return the deleted jobs that housekeeping has, or has not yet, tried to purge. The oldest is first."""
        wanted = sa.select(tombstones.c.job, tombstones.c.name, tombstones.c.deleted).order_by(tombstones.c.deleted)
        wanted = wanted.where(tombstones.c.is_visited == is_visited)
        with reading(self._engine) as connection:
            return [Tombstone(*row) for row in connection.execute(wanted)]

    def purge_records(self, job: str) -> None:
        """Delete a job's metrics and logs, in short transactions, and free their disk space."""
        with reading(self._bulk) as connection:  # a restored database has not been migrated yet
            existing = sa.inspect(connection).get_table_names()
        deletions = [partial(self._delete_batch, table, job) for table in BULK_JOB_TABLES if table.name in existing]
        for transact in (*deletions, partial(shrink_file, self._bulk)):
            while spend_reserve(transact, REQUESTS_SHARE):
                time.sleep(BATCH_PAUSE_SECONDS)

    def _delete_batch(self, table: sa.Table, job: str) -> bool:
        """Delete a job's first BATCH_ROWS rows, and return whether more remain."""
        key = [column for column in table.primary_key if column is not table.c.job]
        keys = sa.select(*key).where(table.c.job == job).order_by(*key).limit(1)
        with reading(self._bulk) as connection:
            if connection.execute(keys).first() is None:
                return False
            end = connection.execute(keys.offset(BATCH_ROWS)).first()
        # A key range uses the index. With IN, SQLite would scan the rest of the job's rows for each batch.
        is_in_batch = sa.true() if end is None else sa.tuple_(*key) < tuple(end)
        with writing(self._bulk) as connection:
            connection.execute(sa.delete(table).where(table.c.job == job, is_in_batch))
        return end is not None

    def measure_log(self, job: str, prefix_bytes: int = 0) -> int:
        """Return the size of a job's log in bytes, with `prefix_bytes` before each line."""
        with reading(self._bulk) as connection:
            return measure_lines(connection, job, prefix_bytes)

    def expire_audit_log(self, before: datetime) -> None:
        """Delete the audit entries before a moment, in short transactions."""
        batch = sa.select(audit_log.c.id).where(audit_log.c.at < before).order_by(audit_log.c.id).limit(BATCH_ROWS)
        while True:
            with writing(self._engine) as connection:
                deleted = connection.execute(sa.delete(audit_log).where(audit_log.c.id.in_(batch))).rowcount
            if deleted < BATCH_ROWS:
                return
            time.sleep(BATCH_PAUSE_SECONDS)

    def mark_visited(self, job: str) -> None:
        """Record that housekeeping has tried to purge a deleted job."""
        with writing(self._engine) as connection:
            connection.execute(sa.update(tombstones).where(tombstones.c.job == job).values(is_visited=True))

    def drop_tombstone(self, job: str) -> None:
        """Forget a deleted job."""
        with writing(self._engine) as connection:
            connection.execute(sa.delete(tombstones).where(tombstones.c.job == job))


def delete_rows(connection: Connection, job: str, tables: Iterable[sa.Table] = JOB_TABLES) -> None:
    """Delete a job's rows from the main database."""
    carry_over_counters(connection, job)
    for table in tables:
        connection.execute(sa.delete(table).where(table.c.job == job))
    connection.execute(sa.delete(t.jobs).where(t.jobs.c.id == job))


def _refuse_used_job(connection: Connection, job: str, phase: str) -> None:
    if phase not in OVER:
        raise Conflict(Reason.of("job_not_ended", job=job, phase=phase))
    drilled = sa.select(t.drills.c.job).join(t.jobs, t.jobs.c.id == t.drills.c.job)
    if other := connection.scalar(drilled.where(t.drills.c.twin == job, t.jobs.c.phase.not_in(OVER)).limit(1)):
        raise Conflict(Reason.of("job_is_baseline", job=job, other=other))


def refuse_deleted_key(connection: Connection, key: str) -> None:
    """Raise Conflict if a deleted job had this idempotency key, so that a late retry does not run the job again."""
    if job := connection.scalar(sa.select(tombstones.c.job).where(tombstones.c.idempotency_key == key).limit(1)):
        raise Conflict(Reason.of("idempotency_job_deleted", job=job))


def find_deleted_hosts(connection: Connection, jobs: Collection[str]) -> dict[tuple[str, int], str]:
    """Return the node of each host of those jobs that have been deleted, by job and host number."""
    rows = connection.execute(sa.select(tombstones.c.job, tombstones.c.hosts).where(tombstones.c.job.in_(list(jobs))))
    return {(row.job, number): node for row in rows for number, node in row.hosts}
