"""Mark-and-sweep bookkeeping for job inputs: code bundles and uploaded data, identified by their SHA-256.

Housekeeping marks an input that no job references. After a grace period, it exchanges the mark for a deletion lease in
one transaction, and then deletes the input without holding a lock. Uploads and submissions clear the mark and check for
a lease before they look at the input. They therefore keep it for another grace period, find it missing, or are refused
until no delete request can be in flight.

An input's key is its checksum, so a late deletion could hit a new upload. A store that executes a deletion after the
lease's 30 minutes, or after confirming its retry, is not covered. With SQLite, a lock in place of the lease would block
the controller.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from datetime import datetime, timedelta

import sqlalchemy as sa
from sqlalchemy import Connection
from sqlalchemy.exc import IntegrityError

from service.store import tables as t
from service.store.engine import reading, writing
from service.store.repository import Repository
from service.store.tables.cleanup import unused_inputs
from workers.common.errors import StorageUnavailable
from workers.common.messages.reason import Reason

LEASE_DURATION = timedelta(minutes=30)
"""How long an unconfirmed deletion blocks its input. A store may still execute a request that has timed out."""
LEASE_PREFIX = "-"
"""Distinguishes the rows of leases from those of marks, whose keys are hexadecimal."""
HOLD = "hold"
"""The key of the row that suspends the collection after a restore, which may have lost the jobs that use the inputs."""


class InputStore(Repository):
    """The repository of unused inputs."""

    def keep(self, digests: Collection[str], now: datetime) -> None:
        """Restart the grace period of inputs that are about to be used. Call this before checking that they exist.

        Raises StorageUnavailable if one of them is being deleted.
        """
        self._delete_rows(digests)
        # Leases are read second, so that a mark cannot become a lease unnoticed.
        leases = {_name_lease(digest): digest for digest in digests}
        with reading(self._engine) as connection:
            rows = connection.execute(sa.select(unused_inputs).where(unused_inputs.c.digest.in_(leases))).all()
        for row in rows:
            if not _has_expired(row.since, now):
                minutes = LEASE_DURATION // timedelta(minutes=1)
                raise StorageUnavailable(Reason.of("input_being_deleted", digest=leases[row.digest], minutes=minutes))

    def _delete_rows(self, keys: Iterable[str]) -> None:
        is_wanted = unused_inputs.c.digest.in_(set(keys))
        with reading(self._engine) as connection:
            if connection.scalar(sa.select(unused_inputs.c.digest).where(is_wanted).limit(1)) is None:
                return
        with writing(self._engine) as connection:
            connection.execute(sa.delete(unused_inputs).where(is_wanted))

    def mark_unused(self, stored: Collection[str], now: datetime) -> dict[str, datetime]:
        """Mark those stored inputs that no job references, and return since when each has been unused."""
        with reading(self._engine) as connection:
            if is_held(connection):
                return {}
            unused = {*stored, *connection.scalars(sa.select(t.bundles.c.digest))}
            for bundle, data in connection.execute(sa.select(t.jobs.c.spec["bundle"], t.jobs.c.spec["data"])):
                unused -= {bundle, *(data or {}).values()}
            rows = {row.digest: row.since for row in connection.execute(sa.select(unused_inputs))}
        marks = {key: since for key, since in rows.items() if not key.startswith(LEASE_PREFIX)}
        self._delete_rows(marks.keys() - unused)
        for lease in rows.keys() - marks.keys():
            if _has_expired(rows[lease], now):
                self._end_lease(lease, rows[lease])
        if fresh := [{"digest": digest, "since": now} for digest in sorted(unused - marks.keys())]:
            # On a conflict, another process is marking them. The next run adds any that it has missed.
            with suppress(IntegrityError), writing(self._engine) as connection:
                connection.execute(sa.insert(unused_inputs), fresh)
        return {digest: since for digest, since in marks.items() if digest in unused}

    def collect(self, digest: str, since: datetime, now: datetime, remove: Callable[[str], None]) -> None:
        """Forget an input and call `remove`, unless its mark has been cleared. If `remove` raises, the lease stays."""
        lease = _name_lease(digest)
        with writing(self._engine) as connection:
            if not connection.execute(_build_deletion(digest, since)).rowcount:
                return
            connection.execute(sa.delete(t.bundles).where(t.bundles.c.digest == digest))
            connection.execute(sa.insert(unused_inputs).values(digest=lease, since=now))
        remove(digest)
        self._end_lease(lease, now)

    def _end_lease(self, lease: str, since: datetime) -> None:
        with writing(self._engine) as connection:
            connection.execute(_build_deletion(lease, since))


def is_held(connection: Connection) -> bool:
    """Return whether the collection of inputs is suspended."""
    return connection.scalar(sa.select(unused_inputs.c.digest).where(unused_inputs.c.digest == HOLD)) is not None


def hold_inputs(connection: Connection, now: datetime) -> None:
    """Suspend the collection of inputs, and restart their grace periods."""
    connection.execute(sa.delete(unused_inputs))
    connection.execute(sa.insert(unused_inputs).values(digest=HOLD, since=now))


def release_inputs(connection: Connection) -> None:
    """Resume the collection of inputs."""
    connection.execute(sa.delete(unused_inputs).where(unused_inputs.c.digest == HOLD))


def _name_lease(digest: str) -> str:
    """Return the row key of an input's deletion lease. It must be no longer than a digest."""
    return LEASE_PREFIX + digest[len(LEASE_PREFIX) :]


def _has_expired(since: datetime, now: datetime) -> bool:
    return abs(now - since) >= LEASE_DURATION  # a backward clock jump must not block an input indefinitely


def _build_deletion(key: str, since: datetime) -> sa.Delete:
    return sa.delete(unused_inputs).where(unused_inputs.c.digest == key, unused_inputs.c.since == since)
