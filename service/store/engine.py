"""Database engines, transactions and schema migration.

There are two schemas, which may share a database: "truth" holds job state and must be durable, and "bulk" holds metrics
and logs. SQLite uses a write-ahead log and BEGIN IMMEDIATE for writers, with `synchronous` set to FULL for "truth" and
NORMAL for "bulk".
"""

import json
import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any, Literal, TypeVar
from weakref import WeakKeyDictionary

import msgspec
import sqlalchemy as sa
import structlog
from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError, OperationalError

from service.errors import Conflict, NoSpareConnection, StoreUnavailable, StoreUnwritable, Unsupported
from service.store.mounts import refuse_misplaced, require_local_filesystem
from service.store.postgres import READ_ONLY, Component, begin_on_server, create_postgres_engine
from service.store.reserve import REQUESTS_SHARE, spend_reserve
from service.store.text import build_cleaner, clean_text_parameters, to_json
from service.store.utc import Utc
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.release import RELEASE
from workers.common.storage.disks import probe_disk

if TYPE_CHECKING:  # alembic is slow to import, and most starts have nothing to migrate
    from alembic.config import Config

Result = TypeVar("Result")
Durability = Literal["FULL", "NORMAL", "OFF"]
Schema = Literal["truth", "bulk"]
"""Also the name of its folder of migrations."""
RETRY_SECONDS = 1.0
CONNECTION_POLL_SECONDS = 0.01
CONNECTION_TIMEOUT_SECONDS = 15.0
SQLITE_PREFIX = "sqlite:///"
VERSION_TABLES: Mapping[str, str] = {"truth": "alembic_version", "bulk": "alembic_version_bulk"}
"""The tables in which alembic keeps each schema's version."""
MIGRATIONS = Path(__file__).parent / "migrations"
MIGRATION_LOCK = 0x6D757374
"""Key of the PostgreSQL advisory lock that serializes migrations."""
POSTGRES_DISK_FULL = "53100"
SHRINK_PAGES = 256
"""The pages that one transaction returns to the file system. Its log needs as much space."""
Engines = tuple[Engine, Engine]
"""The engines of the "truth" and "bulk" schemas."""

_WRITE_LOCKS: WeakKeyDictionary[Engine, Lock] = WeakKeyDictionary()
log = structlog.get_logger()


def open_engine(url: str, durability: Durability = "FULL", component: Component | None = None) -> Engine:
    """Open a database by SQLAlchemy URL. Raises Unsupported if an SQLite file's location is unusable."""
    codecs = {"json_serializer": to_json, "json_deserializer": from_json}
    if url.startswith("sqlite"):
        path = url.removeprefix(SQLITE_PREFIX)  # taken literally, because a directory's name may contain ? or %
        engine = sa.create_engine(url if path == url else sa.URL.create("sqlite", database=path), **codecs)
        require_local_filesystem(Path(engine.url.database or "."))
        refuse_misplaced(Path(path))
        _prepare_sqlite(engine, durability)
    else:
        engine = create_postgres_engine(url, component, **codecs)
    clean_text_parameters(engine.dialect)
    return engine


@contextmanager
def disposing(engine: Engine) -> Iterator[Engine]:
    """Close an engine's connections on exit."""
    try:
        yield engine
    finally:
        engine.dispose()


def from_json(text: str | bytes) -> Any:
    """Decode a JSON column with msgspec for speed, falling back to `json` for NaNs written by earlier releases."""
    try:
        return msgspec.json.decode(text)
    except msgspec.MsgspecError:
        return json.loads(text)


def _prepare_sqlite(engine: Engine, durability: Durability) -> None:
    @event.listens_for(engine, "connect")
    def _connect(raw: Any, _record: Any) -> None:
        # SQLAlchemy begins transactions itself, below; the driver must not.
        raw.isolation_level = None
        cursor = raw.cursor()
        if _is_empty(engine.url.database or ""):  # `shrink_file` needs this mode, which only a new file accepts
            cursor.execute("PRAGMA auto_vacuum=INCREMENTAL")
        for pragma in ("busy_timeout=10000", "journal_mode=WAL", f"synchronous={durability}", "foreign_keys=ON"):
            cursor.execute(f"PRAGMA {pragma}")
        cursor.close()

    @event.listens_for(engine, "begin")
    def _begin(connection: Connection) -> None:
        if connection.get_execution_options().get("muster_writes", False):
            connection.exec_driver_sql("BEGIN IMMEDIATE")
        else:  # it does not access the file, and through SQLAlchemy it would cost as much as a short query
            raw: Any = connection.connection.driver_connection
            raw.execute("BEGIN")


def _is_empty(path: str) -> bool:
    return os.path.isfile(path) and Path(path).stat().st_size == 0


def _connect(engine: Engine, **options: Any) -> Connection:
    """Take a connection from the pool. If the pool may not grow, wait for another thread's."""
    deadline = time.monotonic() + CONNECTION_TIMEOUT_SECONDS
    while True:
        try:
            return engine.connect().execution_options(**options)
        except NoSpareConnection:
            if time.monotonic() > deadline:
                raise
        time.sleep(CONNECTION_POLL_SECONDS)


def _begin_transaction(connection: Connection, *, is_reader: bool = False) -> sa.RootTransaction:
    if connection.dialect.name == "postgresql":
        begin_on_server(connection, is_reader=is_reader)
    return connection.begin()


@contextmanager
def writing(engine: Engine) -> Iterator[Connection]:
    """Open a write transaction. It takes the lock up front, so that another writer cannot abort it midway."""
    with _translate_errors(engine), _connect(engine, muster_writes=True) as connection, _begin_transaction(connection):
        yield connection


@contextmanager
def writing_in_turn(engine: Engine) -> Iterator[Connection]:
    """Open a write transaction. On SQLite, only one is open at a time in this process.

    SQLite's busy handler sleeps and may miss the moment when the database is free, so the API's writers share a lock.
    """
    turn = _WRITE_LOCKS.setdefault(engine, Lock()) if engine.dialect.name == "sqlite" else nullcontext()
    with turn, writing(engine) as connection:
        yield connection


@contextmanager
def reporting_conflict(reason: str) -> Iterator[None]:
    """Raise Conflict if a write violates a constraint."""
    try:
        yield
    except sa.exc.IntegrityError as error:
        raise Conflict(reason) from error


@contextmanager
def reading(engine: Engine) -> Iterator[Connection]:
    """Open a read transaction with snapshot isolation."""
    with _translate_errors(engine), _connect(engine) as connection, _begin_transaction(connection, is_reader=True):
        yield connection


@contextmanager
def autocommit(engine: Engine) -> Iterator[Connection]:
    """Open a connection for a single read statement, which is consistent without a transaction."""
    options = {} if engine.dialect.name == "sqlite" else {"isolation_level": "AUTOCOMMIT"}
    with _translate_errors(engine), _connect(engine, **options) as connection:
        yield connection


def insert_many(connection: Connection, table: sa.Table, rows: Sequence[Mapping[str, Any]]) -> None:
    """Bulk-insert rows with identical columns. They bypass SQLAlchemy's types, which cost more than the insertion.

    PostgreSQL uses COPY, since its driver is slow on long statements.
    """
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    for name, values in columns.items():
        if isinstance(table.c[name].type, sa.String):
            columns[name] = list(map(cache(build_cleaner(table.c[name].type, connection.dialect)), values))
    target = f"{table.name} ({', '.join(columns)})"
    if connection.dialect.name == "postgresql":
        _copy_rows(connection, f"COPY {target} FROM STDIN", zip(*columns.values(), strict=True))
        return
    for name, values in columns.items():
        if isinstance(table.c[name].type, Utc):
            to_text: Any = table.c[name].type.dialect_impl(connection.dialect).bind_processor(connection.dialect)
            columns[name] = list(map(cache(to_text), values))
    statement = f"INSERT INTO {target} VALUES ({', '.join('?' * len(columns))})"  # noqa: S608
    connection.exec_driver_sql(statement, list(zip(*columns.values(), strict=True)))


def _copy_rows(connection: Connection, statement: str, rows: Iterable[Sequence[Any]]) -> None:
    raw: Any = connection.connection.cursor()
    driver = connection.dialect.loaded_dbapi
    try:
        with raw.copy(statement) as copy:
            for row in rows:
                copy.write_row(row)
    except (driver.OperationalError, driver.InternalError) as error:  # a full disk, a timeout or a read-only database
        connection.invalidate()
        raise OperationalError(statement, None, error) from error


def shrink_file(engine: Engine) -> bool:
    """Return some of an SQLite file's unused pages to the file system, and whether more remain."""
    if engine.dialect.name != "sqlite":
        return False
    with writing(engine) as connection:
        is_possible = connection.exec_driver_sql("PRAGMA auto_vacuum").scalar()
        unused = connection.exec_driver_sql("PRAGMA freelist_count").scalar_one() if is_possible else 0
        for _ in range(min(unused, SHRINK_PAGES)):  # the driver runs only the first step, which frees one page
            connection.exec_driver_sql("PRAGMA incremental_vacuum(1)").close()
    if unused:  # the file shrinks when its log is applied, which is impossible within a transaction
        with _translate_errors(engine), engine.connect() as connection:
            raw: Any = connection.connection.driver_connection
            with suppress(sqlite3.OperationalError):  # SQLite's own checkpoints then do it
                raw.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    return bool(unused > SHRINK_PAGES)


@contextmanager
def _translate_errors(engine: Engine) -> Iterator[None]:
    """Raise StoreUnavailable if the database is unreachable, refuses writes, or a timeout ends a transaction."""
    try:
        yield
    except DBAPIError as error:
        if not (isinstance(error, OperationalError) or error.connection_invalidated):
            raise
        folder = Path(engine.url.database or ".").parent if engine.dialect.name == "sqlite" else None
        if why := _explain_refused_write(error.orig, folder):
            raise StoreUnwritable(why, folder) from error
        if getattr(error.orig, "sqlite_errorname", "").startswith("SQLITE_READONLY"):
            engine.dispose()  # a connection that was opened on a read-only disk stays read-only
        raise StoreUnavailable(f"the database is unavailable: {str(error.orig).strip()[:300]}") from error
    except sa.exc.TimeoutError as error:
        raise StoreUnavailable("all connections to the database are busy") from error


def _explain_refused_write(error: BaseException | None, folder: Path | None) -> Reason:
    """Return the cause of a driver's error if writes are refused. SQLite has no codes for quotas and mounts."""
    if folder is None:
        reasons = {POSTGRES_DISK_FULL: Reason.of("database_disk_full"), READ_ONLY: Reason.of(Code.DATABASE_READ_ONLY)}
        return reasons.get(getattr(error, "sqlstate", ""), NOTHING)
    name = getattr(error, "sqlite_errorname", "")
    if name == "SQLITE_FULL":
        return Reason.of(Code.DISK_FULL, folder=str(folder))
    return probe_disk(folder) if name.startswith(("SQLITE_IOERR", "SQLITE_READONLY", "SQLITE_CANTOPEN")) else NOTHING


def _build_alembic_config(schema: Schema) -> "Config":
    from alembic.config import Config

    config = Config()
    options = {"script_location": MIGRATIONS, "version_locations": MIGRATIONS / schema, "path_separator": "newline"}
    for name, value in options.items():
        config.set_main_option(name, str(value).replace("%", "%%"))
    return config


def list_versions(schema: Schema) -> list[str]:
    """Return a schema's versions, oldest first. The name of each migration's file begins with its version."""
    return sorted(path.name.partition("_")[0] for path in (MIGRATIONS / schema).glob("[0-9]*.py"))


def _read_version(connection: Connection, schema: Schema) -> str | None:
    table = sa.table(VERSION_TABLES[schema], sa.column("version_num"))
    return connection.scalar(sa.select(table)) if sa.inspect(connection).has_table(table.name) else None


def is_newer(connection: Connection, schema: Schema) -> bool:
    """Return whether a later release has migrated the database to an unknown version."""
    return _read_version(connection, schema) not in (None, *list_versions(schema))


def migrate(engine: Engine, schema: Schema, revision: str = "head") -> None:
    """Migrate a database to a version of its schema, by default the newest."""
    with _connect(engine, muster_writes=True) as connection, _begin_transaction(connection):
        upgrade(connection, schema, revision)


def upgrade(connection: Connection, schema: Schema, revision: str) -> None:
    """Run the migrations up to a version in the caller's transaction. A later version is left unchanged."""
    from alembic import command

    if connection.dialect.name == "postgresql":  # serialize concurrent startups
        connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({MIGRATION_LOCK})")
    config = _build_alembic_config(schema)
    config.attributes.update(connection=connection, schema=schema)
    command.upgrade(config, revision)


def open_databases(url: str, bulk_url: str, component: Component | None = None) -> Engines:
    """Open and migrate both databases, retrying while either is unavailable."""
    return migrate_databases(open_engines(url, bulk_url, component))


def open_engines(url: str, bulk_url: str, component: Component | None = None) -> Engines:
    """Open both databases without connecting. Schemas in the same database share its connections."""
    engine = open_engine(url, component=component)
    return engine, engine if bulk_url == url else open_engine(bulk_url, "NORMAL", component)


def migrate_databases(engines: Engines) -> Engines:
    """Migrate and return both databases, retrying while either is unavailable."""
    wait_for_database(partial(migrate_if_outdated, engines[0], "truth"))
    wait_for_database(partial(migrate_if_outdated, engines[1], "bulk"))
    return engines


def migrate_if_outdated(engine: Engine, schema: Schema) -> None:
    """Migrate a database. Raises Unsupported if a later release has migrated it.

    One that has the newest version needs no lock, and also opens while it is read-only.
    """
    newest = list_versions(schema)[-1]
    with reading(engine) as connection:
        version = _read_version(connection, schema)
        if is_newer(connection, schema):
            raise Unsupported(Reason.of("database_newer", version=version, most=newest, release=RELEASE))
    if version != newest:
        with _translate_errors(engine):
            migrate(engine, schema)


def wait_for_database(transact: Callable[[], Result]) -> Result:
    """Repeat a step of a component's startup until the database is available. It may use the disk reserve."""
    while True:
        try:
            return spend_reserve(transact, REQUESTS_SHARE)
        except StoreUnavailable as error:
            log.warning("waiting for the database", why=str(error))
            time.sleep(RETRY_SECONDS)
