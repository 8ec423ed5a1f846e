"""The repository of the audit log."""

from collections import deque
from collections.abc import Collection
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from threading import Lock
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.errors import StoreUnwritable
from service.store.engine import writing_in_turn
from service.store.repository import Repository
from service.store.tables.identity import audit_log

Outcome = Literal["ok", "denied", "failed"]
REPEAT_WINDOW = timedelta(minutes=1)
"""Identical unsuccessful requests within this time share one entry, so that a retry loop cannot flood the log."""
MAX_DEFERRED_ENTRIES = 10_000
OUTCOME = sa.case((audit_log.c.status < 400, "ok"), (audit_log.c.status.in_((401, 403, 404)), "denied"), else_="failed")


@dataclass(frozen=True, slots=True)
class AuditLogEntry:
    """One request. `user` is empty for a failed sign-in, and `status` is the HTTP status."""

    at: datetime
    user: str
    action: str
    target: str
    team: str
    status: int


@dataclass(frozen=True, slots=True)
class AuditLogFilter:
    """Parameters of an audit log query. An entry must match all that are not None."""

    teams: Collection[str] | None = None
    user: str | None = None
    action: str | None = None
    """Substring of the action."""
    target: str | None = None
    """Substring of the target."""
    outcome: Outcome | None = None
    since: datetime | None = None
    before: int | None = None
    """Matches entries with a lower id."""


class AuditLogStore(Repository):
    """Appends to and queries the audit log."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._deferred: deque[AuditLogEntry] = deque()
        self._flushing = Lock()

    def record(self, entry: AuditLogEntry) -> None:
        """Append an entry. On a full disk, defer it to `flush`, since requests such as deletions still succeed."""
        try:
            self._append(entry)
        except StoreUnwritable:
            if len(self._deferred) >= MAX_DEFERRED_ENTRIES:
                raise
            self._deferred.append(entry)

    def flush(self) -> None:
        """Append the deferred entries. Raises StoreUnwritable if the disk is still full."""
        with self._flushing:
            while self._deferred:
                self._append(self._deferred[0])
                self._deferred.popleft()

    def _append(self, entry: AuditLogEntry) -> None:
        with writing_in_turn(self._engine) as connection:
            if entry.status >= 400 and _count_repeat(connection, entry):
                return
            connection.execute(sa.insert(audit_log), asdict(entry))

    def search(self, wanted: AuditLogFilter, limit: int) -> list[dict[str, Any]]:
        """Return matching entries, newest first."""
        conditions = [
            None if wanted.teams is None else audit_log.c.team.in_(sorted(wanted.teams)),
            None if wanted.user is None else audit_log.c.user == wanted.user,
            None if wanted.action is None else audit_log.c.action.icontains(wanted.action, autoescape=True),
            None if wanted.target is None else audit_log.c.target.icontains(wanted.target, autoescape=True),
            None if wanted.outcome is None else OUTCOME.in_([wanted.outcome]),
            None if wanted.since is None else audit_log.c.at >= wanted.since,
            None if wanted.before is None else audit_log.c.id < wanted.before,
        ]
        query = sa.select(audit_log, OUTCOME.label("outcome")).where(*[item for item in conditions if item is not None])
        return self._read_rows(query.order_by(audit_log.c.id.desc()).limit(limit))


def _count_repeat(connection: Connection, entry: AuditLogEntry) -> bool:
    """Increment the count of a recent identical entry. Returns False if there is none."""
    same = [audit_log.c[name] == value for name, value in asdict(entry).items() if name != "at"]
    update = (
        sa.update(audit_log)
        .where(*same, audit_log.c.at > entry.at - REPEAT_WINDOW)
        .values(count=audit_log.c["count"] + 1)
    )
    return connection.execute(update).rowcount > 0
