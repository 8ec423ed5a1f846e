"""PostgreSQL sessions: pool sizes, the controllers' reserved connections, and timeouts for clients that vanish.

Transaction timeouts are set with SET LOCAL, so that they also apply behind PgBouncer's transaction pooling.
"""

import os
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from threading import Lock
from typing import Any, Literal

import sqlalchemy as sa
import structlog
from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.engine import ExceptionContext

from service.errors import NoSpareConnection

Component = Literal["controller", "api", "tracker", "autoscaler"]
POOL_SIZES: Mapping[Component, tuple[int, int]] = {
    "controller": (2, 2),
    "api": (8, 16),
    "tracker": (2, 2),
    "autoscaler": (1, 1),
}
"""The connections that a process keeps open, and the most that it opens."""
RESERVED_CONNECTIONS = 2 * POOL_SIZES["controller"][1]
"""For the leader and a standby."""
HEADROOM_CONNECTIONS = 2
"""For the first connection of a process that starts later, and for commands such as `muster backup`."""
RECYCLE_SECONDS = 60
"""The age at which a connection is replaced, so that a pool shrinks if the server has become full."""
RECHECK_SECONDS = 1.0
"""How long a finding stands that the server is full or read-only."""
IDLE_WRITER_SECONDS = 10
"""How long a write transaction may wait for its client."""
IDLE_READER_SECONDS = 300
"""A reader may stream to the storage. It blocks only migrations, and stalled_sessions.py then ends it earlier."""
LOCK_TIMEOUT_SECONDS = 13
"""Outlasts the lock of a vanished client. Waiters must not occupy all connections of a pooler indefinitely."""
APPLICATION_PREFIX = "muster-"
READ_ONLY = "25006"
IDLE_TIMEOUT = "25P03"

CLIENT_OPTIONS = {
    "connect_timeout": 10,
    "keepalives_idle": 5,
    "keepalives_interval": 3,
    "keepalives_count": 3,
    "tcp_user_timeout": 20_000,
    "prepare_threshold": None,
}
"""Connection options that detect a dead server within 20 seconds. A URL's parameters override them.

Prepared statements are disabled, because they break under PgBouncer's transaction pooling.
"""
DETECT_DEAD_CLIENT = """
    SELECT set_config(name, wanted, false) FROM pg_settings JOIN (VALUES
        ('tcp_keepalives_idle', '5'), ('tcp_keepalives_interval', '2'), ('tcp_keepalives_count', '3'),
        ('tcp_user_timeout', '11000'), ('client_connection_check_interval', '1000')
    ) AS settings (name, wanted) USING (name)
"""
"""Makes the server drop a dead client within 12 seconds, also during a statement. Older servers lack some settings."""
COUNT_CONNECTIONS = f"""
    SELECT pg_backend_pid(),
        count(*) FILTER (WHERE application_name = current_setting('application_name')),
        count(*) FILTER (WHERE datid = d.oid AND starts_with(application_name, '{APPLICATION_PREFIX}controller')),
        least(
            current_setting('max_connections')::int - count(*) - CASE WHEN rolsuper THEN 0 ELSE
                current_setting('superuser_reserved_connections')::int
                + coalesce(current_setting('reserved_connections', true)::int, 0) END,
            CASE WHEN NOT rolsuper THEN nullif(datconnlimit, -1) - count(*) FILTER (WHERE datid = d.oid) END,
            CASE WHEN NOT rolsuper THEN nullif(rolconnlimit, -1) - count(*) FILTER (WHERE usesysid = r.oid) END
        )
    FROM pg_stat_activity, pg_database d, pg_roles r
    WHERE datid IS NOT NULL AND usesysid IS NOT NULL AND d.datname = current_database() AND rolname = session_user
    GROUP BY d.oid, datconnlimit, r.oid, rolsuper, rolconnlimit
"""  # noqa: S608
"""Selects the session's process, and the numbers of this client's, of the controllers' and of free connections."""

log = structlog.get_logger()


def create_postgres_engine(url: str, component: Component | None, **options: Any) -> Engine:
    """Create an engine. That of a command has no component, and no timeouts, since its transactions may be long."""
    place = sa.make_url(url)
    arguments = {name: value for name, value in choose_options(place).items() if name not in place.query}
    if component is not None:
        kept, most = POOL_SIZES[component]
        options |= {"pool_size": kept, "max_overflow": most - kept}
        # Containers have equal process ids.
        arguments["application_name"] = f"{APPLICATION_PREFIX}{component}-{os.getpid()}-{secrets.token_hex(3)}"
    leaves_reserve = component not in (None, "controller")
    engine = sa.create_engine(
        place,
        pool_pre_ping=True,  # replaces a connection that broke while it was idle
        pool_recycle=RECYCLE_SECONDS if leaves_reserve else -1,
        connect_args=arguments,
        execution_options={"muster_has_timeouts": component is not None},
        **options,
    )
    if leaves_reserve:
        event.listen(engine, "do_connect", _PoolGrowth().connect)
    event.listen(engine, "connect", _prepare_session)
    event.listen(engine, "checkout", _replace_if_read_only)
    event.listen(engine, "handle_error", _discard_unusable)
    return engine


def choose_options(place: sa.URL) -> dict[str, Any]:
    """Return the client's options. Among several hosts, libpq would otherwise accept a standby."""
    hosts = ",".join(place.normalized_query.get("host", ()))
    return CLIENT_OPTIONS | ({"target_session_attrs": "read-write"} if "," in hosts else {})


def _prepare_session(raw: Any, record: Any) -> None:
    record.info["connected_at"] = time.monotonic()
    raw.autocommit = True
    with suppress(raw.DataError):  # a server on Windows cannot check during a statement
        raw.execute(DETECT_DEAD_CLIENT)
    raw.autocommit = False


def _replace_if_read_only(raw: Any, record: Any, _proxy: Any) -> None:
    """Reconnect, because a session that began on a read-only database may stay so. Servers report this since 14."""
    flags = map(raw.pgconn.parameter_status, (b"default_transaction_read_only", b"in_hot_standby"))
    if b"on" in flags and time.monotonic() - record.info["connected_at"] > RECHECK_SECONDS:
        raise sa.exc.DisconnectionError("the session is read-only")


def begin_on_server(connection: Connection, *, is_reader: bool) -> None:
    """Begin a transaction and set its timeouts, in the round trip that the driver would spend on its own BEGIN."""
    statements = ["BEGIN ISOLATION LEVEL REPEATABLE READ" if is_reader else "BEGIN"]
    if connection.get_execution_options().get("muster_has_timeouts"):
        idle_seconds = IDLE_READER_SECONDS if is_reader else IDLE_WRITER_SECONDS
        statements.append(f"SET LOCAL idle_in_transaction_session_timeout = '{idle_seconds}s'")
        statements.append(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT_SECONDS}s'")
    raw: Any = connection.connection.driver_connection
    try:
        if failure := raw.pgconn.exec_("; ".join(statements).encode()).error_message:
            raise raw.OperationalError(failure.decode(errors="replace"))
    except raw.OperationalError as error:
        connection.invalidate()
        raise sa.exc.OperationalError(statements[0], None, error) from error


def _discard_unusable(context: ExceptionContext) -> None:
    """Close a read-only connection within its transaction, so that a pooler also closes its own to the server."""
    state = getattr(context.original_exception, "sqlstate", None)
    if state in (READ_ONLY, IDLE_TIMEOUT):
        context.is_disconnect = True
        context.invalidate_pool_on_disconnect = state == READ_ONLY


def is_spare(own: int, controllers: int, free: int) -> bool:
    """Return whether a process may keep a new connection, given the counts with it. It may always have one."""
    return own <= 1 or free >= max(0, RESERVED_CONNECTIONS - controllers) + HEADROOM_CONNECTIONS


class _PoolGrowth:
    """Opens a pool's connections one at a time, and only as long as enough remain for the controllers."""

    def __init__(self) -> None:
        self._connecting = Lock()
        self._not_before = 0.0
        self._has_warned = False

    def connect(self, dialect: Dialect, _record: Any, arguments: list[Any], options: dict[str, Any]) -> Any:
        """Return a new connection. Raises NoSpareConnection if the caller should wait for one of the pool."""
        if time.monotonic() < self._not_before or not self._connecting.acquire(blocking=False):
            raise NoSpareConnection
        try:
            raw = dialect.connect(*arguments, **options)
            if self._may_keep(raw):
                return raw
            raw.close()
        except dialect.loaded_dbapi.OperationalError as error:
            from service.store.postgres_refusals import EXHAUSTED, diagnose_refusal  # SQLite needs no psycopg

            code, _ = diagnose_refusal(str(error), options)
            if code != EXHAUSTED:
                raise
        finally:
            self._connecting.release()
        self._not_before = time.monotonic() + RECHECK_SECONDS
        if not self._has_warned:
            self._has_warned = True
            log.warning("the database has no spare connections, so requests wait for each other; raise its limit")
        raise NoSpareConnection

    @staticmethod
    def _may_keep(raw: Any) -> bool:
        raw.autocommit = True
        backend, own, controllers, free = raw.execute(COUNT_CONNECTIONS).fetchone()
        is_pooled = backend != raw.info.backend_pid  # a pooler queues its clients, whatever the server's limit
        return is_pooled or is_spare(own, controllers, free)
