"""SQLite databases in a view. Other processes may use the real one, so its files are never copied over one by one."""

import fcntl
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from workers.overlay.journal import CHANGES, Event, Journal
from workers.overlay.upper import UpperLayer, read_marker, read_status

HEADER = b"SQLite format 3\0"
JOURNAL = "-journal"
WAL = "-wal"
WAL_INDEX = "-shm"
SUFFIXES = JOURNAL, WAL, WAL_INDEX
DATABASE_LOCK = 510, (1 << 30) + 2
WAL_INDEX_LOCK = 1, 128
"""The length and start of the read locks that a connection in WAL mode holds for as long as it is open."""
BUSY_SECONDS = 60.0


class DatabaseConflict(Exception):
    """Another process has written to the real databases `paths` since a run copied them."""

    def __init__(self, paths: list[Path]) -> None:
        super().__init__(paths)
        self.paths = paths


def is_database(path: Path) -> bool:
    """Return whether a file is an SQLite database. Reading it releases this process's POSIX locks on it."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(len(HEADER)) == HEADER
    return False


def list_files(database: Path) -> list[Path]:
    """Return a database's path, and those of its rollback journal, write-ahead log (WAL) and WAL index."""
    return [database, *(Path(f"{database}{suffix}") for suffix in SUFFIXES)]


def find_main_file(path: Path) -> Path:
    """Return the database to which a file would belong."""
    return next((Path(str(path).removesuffix(each)) for each in SUFFIXES if path.name.endswith(each)), path)


def has_write_lock(descriptor: int) -> bool:
    """Return whether a database's descriptor holds the lock of a write transaction."""
    with suppress(FileNotFoundError):  # closed by another thread
        return " WRITE " in Path(f"/proc/self/fdinfo/{descriptor}").read_text()
    return False


def list_databases(journal: Journal) -> list[Path]:
    """Return the real databases whose files a run has opened for writing. Call it after leaving the view."""
    return sorted(filter(is_database, set(map(find_main_file, journal.list_paths(*CHANGES)))))


def is_replaced(database: Path, journal: Journal) -> bool:
    """Return whether a run has removed or overwritten a database's file."""
    return journal.has(database, Event.REMOVED, Event.TRUNCATED)


def has_changed(database: Path, journal: Journal, upper: UpperLayer | None = None) -> bool:
    """Return whether the real database, or its copy in `upper`, differs from what a run has read."""

    def differs(path: Path) -> bool:
        if upper is not None and not upper.has_entry(path):
            return False
        status = read_status(path if upper is None else upper.locate(path))
        return status is not None and status.st_size > 0 and status.st_mtime_ns != journal.find_read_time(path)

    if upper is not None and not upper.has_entry(database):  # a read-only connection has only copied the WAL
        return False
    return differs(database) or differs(Path(f"{database}{WAL}"))


def publish_database(target: Path, upper: UpperLayer, has_conflict: Callable[[], bool]) -> None:
    """Give a real database the content of its private copy in one transaction. Raises OSError or DatabaseConflict."""
    import sqlite3  # noqa: PLC0415 - some builds of Python lack it

    source = upper.locate(target)
    for place in filter(read_marker, list_files(source)):  # SQLite may need to create these files again
        place.unlink()
    deadline = time.monotonic() + BUSY_SECONDS

    def check_progress(status: int, remaining: int, total: int) -> None:
        if status == sqlite3.SQLITE_OK:
            if remaining == total - 1 and has_conflict():  # the first page has taken the write lock
                raise DatabaseConflict([target])
        elif status != sqlite3.SQLITE_DONE and time.monotonic() > deadline:
            raise TimeoutError(f"{target}: database is locked")

    try:
        with closing(sqlite3.connect(source)) as private, closing(sqlite3.connect(target)) as real:
            private.backup(real, pages=1, progress=check_progress)
            # A later real schema must not get the version under which a connection has cached the private one.
            version = max(each.execute("PRAGMA schema_version").fetchone()[0] for each in (private, real))
            real.execute(f"PRAGMA schema_version = {version}")
    except sqlite3.Error as error:
        raise OSError(f"{target}: {error}") from error


def create_wal_file(place: Path, target: Path) -> None:
    """Create a missing WAL or WAL index for an open connection. SQLite rebuilds an index that is all zeros."""
    with target.open("ab") as file:
        if target.name.endswith(WAL_INDEX) and file.tell() < (size := place.stat().st_size):
            file.truncate(size)


def lock_wal(database: int, index: int) -> None:
    """Take a WAL connection's locks on two descriptors. Otherwise another process deletes the WAL when it closes."""
    for descriptor, (length, start) in ((database, DATABASE_LOCK), (index, WAL_INDEX_LOCK)):
        fcntl.lockf(descriptor, fcntl.LOCK_SH, length, start, os.SEEK_SET)
