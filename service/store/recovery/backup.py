"""Online database backup, and atomic replacement of the databases with a backup.

Uses SQLite's backup API or pg_dump for a consistent snapshot. Checkpoints are in storage and are not included.
Neither are the storage's access keys or the key of the team secrets, so an archive does not reveal them.
"""

import json
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import TypeVar

import sqlalchemy as sa
from sqlalchemy import Connection

from service.errors import Unsupported
from service.settings import Settings
from service.store.archive import BUCKET, DUMP, MAIN, METRICS, SETTINGS, write_archive
from service.store.engine import VERSION_TABLES, Schema, disposing, is_newer, open_engine, upgrade, writing
from service.store.lease import clock
from service.store.own_tables import drop_tables, find_own_tables, is_installed, list_versioned_tables
from service.store.ownership import load_tie, mark_restored
from service.store.recovery.postgres_dump import NO_TABLES, load_tables, write_dump
from service.store.recovery.transfer import FILES, lock_sources, transfer_rows
from service.store.tables import lease
from workers.common.storage.config import CONFIG_FILE, load_config
from workers.common.storage.folder import sync_path

BASELINE: dict[Schema, str] = {"truth": "0028", "bulk": "0003"}
"""The schema of release 0.2.0. A restore migrates no further, because it is also the first step of a downgrade.

Code that edits a restored database may therefore use only the columns of this schema.
"""
BUCKET_FIELDS = ("url", "endpoint", "region", "virtual_hosted", "ca_certificate")
NEWEST: dict[Schema, str] = {"truth": "head", "bulk": "head"}
TIMEOUTS = ("idle_in_transaction_session_timeout", "statement_timeout")
Result = TypeVar("Result")


def back_up(settings: Settings, target: Path) -> None:
    """Write the databases, the settings and the bucket's location to a new archive. Raises Unsupported."""
    with tempfile.TemporaryDirectory(prefix="muster-backup-") as name:
        folder = Path(name)
        if settings.database:
            write_dump(settings.database, folder / DUMP)
        else:
            for file in FILES.values():
                _copy_sqlite(settings.home / file, folder / file)
        shutil.copy(settings.home / SETTINGS, folder)
        if (bucket := load_config(settings.home / CONFIG_FILE)) is not None:
            (folder / BUCKET).write_text(json.dumps({field: getattr(bucket, field) for field in BUCKET_FIELDS}))
        write_archive(folder, target)


def save_databases(source: Path, staging: Path, target: Path) -> None:
    """Replace the copies of two SQLite databases that are in use. `staging` and `target` may be on NFS.

    At any moment, the main database is the newer copy. Otherwise it would reuse the host numbers of stored logs.
    """
    with tempfile.TemporaryDirectory(prefix="muster-backup-", dir=source) as name:
        for file in (METRICS, MAIN):
            _copy_sqlite(source / file, Path(name, file))
        for file in (MAIN, METRICS):
            shutil.copyfile(Path(name, file), staging / file)
            sync_path(staging / file)
            (staging / file).replace(target / file)
    sync_path(target)


def load_databases(source: Path, target: Path) -> None:
    """Copy the files of `save_databases`, if there are any, to a local disk."""
    for file in (METRICS, MAIN):
        if (source / file).exists():
            shutil.copyfile(source / file, target / file)


def _copy_sqlite(source: Path, target: Path) -> None:
    if not source.exists():
        raise Unsupported(f"{source} does not exist; run `muster backup` on the machine that runs the service")
    try:
        with closing(sqlite3.connect(source)) as here, closing(sqlite3.connect(target)) as copy:
            here.backup(copy)
    except sqlite3.Error as error:
        raise Unsupported(f"cannot back up {source}: {error}") from error


def replace_databases(
    settings: Settings, folder: Path, amend: Callable[[Connection], Result]
) -> tuple[Result, Path | None, list[str]]:
    """Replace the databases with those in `folder`, as changed by `amend`. Raises Unsupported.

    The main database changes in one atomic step. Return the result of `amend`, the `before-N` directory with the
    previous databases, if there were any, and the notes of a transfer from SQLite to PostgreSQL.
    """
    previous = folder / "previous"
    previous.mkdir()
    try:
        if settings.database:
            return _replace_postgres(settings, folder, previous, amend)
        return _replace_sqlite(settings, folder, previous, amend)
    except sa.exc.DBAPIError as error:
        raise Unsupported(f"the backup cannot be restored: {str(error.orig).strip()[:300]}") from error


@contextmanager
def open_transaction(url: str) -> Iterator[Connection]:
    """Open a database for one write transaction, without migrating it."""
    with disposing(open_engine(url)) as engine, writing(engine) as connection:
        yield connection


def lift_timeouts(connection: Connection) -> None:
    """Let a transaction that replaces all tables take as long as their size requires, whatever the server's limits."""
    for name in TIMEOUTS:
        connection.exec_driver_sql(f"SET LOCAL {name} = 0")


def find_damage(path: Path) -> str:
    """Return SQLite's first complaint about a file, or an empty string if it is intact."""
    try:
        with closing(sqlite3.connect(path)) as database:
            result = str(database.execute("PRAGMA quick_check(1)").fetchone()[0])
    except sqlite3.Error as error:
        return str(error)
    return "" if result == "ok" else " ".join(result.split())


def _replace_sqlite(
    settings: Settings, folder: Path, previous: Path, amend: Callable[[Connection], Result]
) -> tuple[Result, Path | None, list[str]]:
    _prepare_files(folder, BASELINE)
    with open_transaction(f"sqlite:///{folder / MAIN}") as connection:
        mark_restored(connection)
        result = amend(connection)
    # The main database is copied, not moved: until the last step, a repeated restore still finds its withdrawals.
    for part in _list_parts(settings.home, MAIN):
        shutil.copyfile(part, previous / part.name)
    for path in (*previous.iterdir(), *(folder / name for name in FILES.values())):
        sync_path(path)
    metrics = _list_parts(settings.home, METRICS)
    kept = _keep_previous(previous, settings.home) if metrics or any(previous.iterdir()) else None
    _swap_files(folder, settings.home, {part: (kept or previous) / part.name for part in metrics})
    return result, kept, []


def _prepare_files(folder: Path, revisions: Mapping[Schema, str]) -> None:
    for schema, name in FILES.items():
        if damage := find_damage(folder / name):
            raise Unsupported(f"the backup's {name} is damaged ({damage}); use another backup")
        with open_transaction(f"sqlite:///{folder / name}") as connection:
            _check_schema(connection, schema)
            upgrade(connection, schema, revisions[schema])


def _swap_files(folder: Path, home: Path, old_metrics: dict[Path, Path]) -> None:
    """Move the old metrics database aside and both new databases in. An error undoes the moves."""
    logs = {part: folder / f"old-{part.name}" for part in _list_parts(home, MAIN) if part.name != MAIN}
    done: list[tuple[Path, Path]] = []
    try:
        for source, target in (*old_metrics.items(), (folder / METRICS, home / METRICS), *logs.items()):
            source.replace(target)
            done.append((target, source))
        (folder / MAIN).replace(home / MAIN)
    except OSError:
        for target, source in reversed(done):
            target.replace(source)
        raise
    sync_path(home)


def _list_parts(home: Path, name: str) -> list[Path]:
    """Return the existing files of an SQLite database."""
    return [path for suffix in ("", "-wal", "-shm", "-journal") if (path := home / f"{name}{suffix}").exists()]


def _keep_previous(previous: Path, home: Path) -> Path:
    """Move the previous databases to the first unused `before-N` directory, and return it."""
    candidates = (home / f"before-{number}" for number in count(1))
    return previous.rename(next(path for path in candidates if not path.exists()))


def _replace_postgres(
    settings: Settings, folder: Path, previous: Path, amend: Callable[[Connection], Result]
) -> tuple[Result, Path | None, list[str]]:
    with open_transaction(settings.database) as connection:
        lift_timeouts(connection)
        if existing := find_own_tables(connection):
            _dump_previous(settings.database, previous / DUMP)
        replaced = load_tie(connection)
        drop_tables(connection, existing)  # including those that are newer than the backup, which migrations recreate
        notes: list[str] = []
        if (folder / DUMP).exists():
            _load_dump(connection, folder / DUMP)
        else:
            _prepare_files(folder, NEWEST)
            with lock_sources(folder) as sources:
                notes = transfer_rows(sources, connection, lambda *_: None)
        connection.execute(sa.update(lease).values(until=None))  # the backup's leader is gone
        mark_restored(connection, replaced.key)
        result = amend(connection)
        kept = _keep_previous(previous, settings.home) if existing else None
        return result, kept, notes


def _load_dump(connection: Connection, dump: Path) -> None:
    """Load the schema versions first, because they determine which of the dump's tables are Muster's."""
    load_tables(connection, dump, VERSION_TABLES.values())
    lift_timeouts(connection)  # loading resets the session
    for schema in FILES:
        _check_schema(connection, schema)
    load_tables(connection, dump, list_versioned_tables(connection).difference(VERSION_TABLES.values()))
    lift_timeouts(connection)
    for schema in FILES:
        upgrade(connection, schema, BASELINE[schema])


def _dump_previous(url: str, target: Path) -> None:
    try:
        write_dump(url, target)
    except Unsupported as error:
        remedy = "To leave that database as it is, restore into an empty one with --database"
        raise Unsupported(f"cannot keep a copy of the current database: {error}. {remedy}") from error
    sync_path(target)


def _check_schema(connection: Connection, schema: Schema) -> None:
    """Raise Unsupported if this release cannot open a backup's schema."""
    if not sa.inspect(connection).has_table(VERSION_TABLES[schema]):
        raise Unsupported(NO_TABLES)
    if is_newer(connection, schema):
        raise Unsupported("a newer Muster wrote this backup; restore it with that version or a later one")


def find_leader(url: str) -> str | None:
    """Return the host of the controller that holds the lease of a PostgreSQL database, if any does."""
    with open_transaction(url) as connection:
        if not is_installed(connection):
            return None
        holder = connection.scalar(sa.select(lease.c.holder).where(lease.c.until > clock(connection)))
        return None if holder is None else str(holder).rsplit(":", 1)[0]


def hide_password(url: str) -> str:
    """Return a database URL for a message."""
    return sa.make_url(url).difference_update_query(["password"]).render_as_string()
