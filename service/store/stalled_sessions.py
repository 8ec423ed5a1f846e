"""Termination of the transactions of a vanished Muster process, which would keep their locks.

PostgreSQL's timeouts miss a client that stops within a message, a COPY or a result, if its TCP connection stays open,
as for a suspended process or behind a pooler. Every controller, leader or standby, therefore watches for them.
A vanished process thus keeps its locks for less than 15 s, unless it was running a long statement of a migration.
"""

import time
from threading import Thread

import sqlalchemy as sa
import structlog
from sqlalchemy import Engine

from service.errors import StoreUnavailable
from service.store import postgres
from service.store.engine import autocommit

POLL_SECONDS = 1.0
END_STALLED = sa.text("""
    WITH own AS (
        SELECT * FROM pg_stat_activity
        WHERE datname = current_database() AND usename = session_user AND starts_with(application_name, :prefix)
            AND xact_start IS NOT NULL AND pid <> pg_backend_pid()
    ), stalled AS (
        SELECT application_name FROM own
        WHERE wait_event_type = 'Client' AND query_start < now() - make_interval(secs => :seconds)
            AND state_change < now() - make_interval(secs => :seconds / 10)
            AND pid IN (
                SELECT pid FROM pg_locks WHERE mode <> 'AccessShareLock' AND locktype <> 'virtualxid'
                UNION SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock'
            )
    )
    SELECT application_name, pg_terminate_backend(pid) FROM own WHERE application_name IN (SELECT * FROM stalled)
""")
"""Ends all transactions of such a process, because its others may be next in the queue for the same lock."""

log = structlog.get_logger()


def end_stalled_sessions(engine: Engine) -> set[str]:
    """End the transactions of each silent process that writes or blocks another. Return the processes' names."""
    parameters = {"prefix": postgres.APPLICATION_PREFIX, "seconds": float(postgres.IDLE_WRITER_SECONDS)}
    with autocommit(engine) as connection:
        return set(connection.scalars(END_STALLED, parameters))


def watch_stalled_sessions(engine: Engine) -> None:
    """End stalled sessions in a thread, since this process may be the one that waits for their locks."""
    if engine.dialect.name == "postgresql":
        Thread(target=_watch, args=(engine,), name="stalled-sessions", daemon=True).start()


def _watch(engine: Engine) -> None:
    while True:
        time.sleep(POLL_SECONDS)
        try:
            for name in end_stalled_sessions(engine):
                log.warning("ended the transactions of a silent process that held a lock", process=name)
        except StoreUnavailable:
            continue  # the main loop reports outages
        except sa.exc.DBAPIError as error:
            log.warning("stalled database sessions cannot be ended", why=str(error.orig))
            time.sleep(60 * POLL_SECONDS)
