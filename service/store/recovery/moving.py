"""The steps that move an installation from its SQLite files to a PostgreSQL database, and hand over its storage."""

from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.errors import Unsupported
from service.store.engine import MIGRATION_LOCK, is_newer, upgrade, writing
from service.store.own_tables import drop_tables, find_own_tables
from service.store.ownership import (
    Tie,
    create_key,
    describe_database,
    load_tie,
    read_marker,
    save_tie,
    write_marker,
)
from service.store.recovery.backup import lift_timeouts, open_transaction
from service.store.recovery.transfer import FILES, Progress, lock_sources, transfer_rows
from service.store.tables.ownership import installation
from workers.common.storage.config import find_root
from workers.common.storage.interface import Storage

UNUSED_ROWS = {"jobs": 0, "tombstones": 0, "bundles": 0, "audit": 0, "tokens": 0, "users": 1, "teams": 1}
"""The number of rows in a database that was migrated, but has served no request."""


def upgrade_sources(home: Path) -> None:
    """Migrate the SQLite files to the newest schema, as a start does. Raises Unsupported if they are in use."""
    with lock_sources(home):  # a running service of an earlier release must keep its schema
        pass
    for schema, name in FILES.items():
        with open_transaction(f"sqlite:///{home / name}") as connection:
            if is_newer(connection, schema):
                raise Unsupported(f"a newer Muster migrated {home / name}; use that version")
            upgrade(connection, schema, "head")


def move_database(home: Path, key: str, target: Engine, storage: Storage, progress: Progress) -> list[str]:
    """Copy the SQLite files with this key, and give their storage to the copy. Return the notes of `transfer_rows`."""
    with lock_sources(home) as sources:
        if (marker := read_marker(storage)) is None or marker.key != key:
            raise Unsupported("another command has just migrated the SQLite files; check the settings")
        try:
            with writing(target) as connection:
                _clear_target(connection, key)
                notes = transfer_rows(sources, connection, progress)
                copy = save_tie(connection, Tie(create_key(), copied_from=key))
        except sa.exc.DBAPIError as error:
            raise Unsupported(f"cannot migrate from SQLite: {str(error.orig).strip()[:300]}") from error
        # Otherwise the source could start during an outage of the storage.
        sources["truth"].execute(f"UPDATE {installation.name} SET storage = ''")  # noqa: S608
        write_marker(storage, copy.key, target, find_root(home))
    return notes


def _clear_target(connection: Connection, key: str) -> None:
    """Drop Muster's tables if they are unused, or an earlier copy of this source. Raises Unsupported otherwise."""
    lift_timeouts(connection)
    connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({MIGRATION_LOCK})")  # a killed attempt may still hold it
    tables = find_own_tables(connection)
    tie = load_tie(connection)
    counts = {
        name: connection.execute(sa.select(sa.func.count()).select_from(sa.table(name))).scalar_one()
        for name in tables.intersection(UNUSED_ROWS)
    }
    is_used = bool(tie.storage or tie.copied_from) or any(count > UNUSED_ROWS[name] for name, count in counts.items())
    if is_used and tie.copied_from != key:
        raise Unsupported(
            f"cannot migrate from SQLite: the database {describe_database(connection.engine)} holds an installation "
            "already; pass an empty one to --database"
        )
    drop_tables(connection, tables)
