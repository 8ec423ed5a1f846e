"""Application of a view's private changes to the real files, after the process has left the view."""

import math
import os
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from workers.overlay import databases
from workers.overlay.journal import WRITES, Event
from workers.overlay.upper import is_merged, read_marker, read_status
from workers.overlay.view import Overlay

Relocation = Callable[[Path], Path]
"""Returns where a private entry belongs."""


def publish_changes(view: Overlay, since: float = math.inf, relocate: Relocation = Path) -> int:
    """Apply the changes, and return the earliest change time of the resulting files in nanoseconds, or 0.

    A later run of the same code passes the first run's result as `since`. The entries that have changed since then
    stay as they are, so that run adds what is missing, replaces what is stale on its own node, and removes nothing.
    Raises DatabaseConflict.
    """
    publisher = _Publisher(view, since, relocate)
    publisher.write_databases()
    publisher.write_entries()
    if since == math.inf:
        publisher.remove_entries()
    return min(publisher.change_times, default=0)


def list_conflicts(view: Overlay) -> list[Path]:
    """Return the files that a first run has read and changed, and that another process has changed meanwhile."""
    journal = view.read_journal()
    opened = [each for each in databases.list_databases(journal) if not databases.is_replaced(each, journal)]
    parts = {path for each in opened for path in databases.list_files(each)}

    def is_contested(path: Path) -> bool:
        read = journal.find_read_time(path)
        statuses = read_status(path), read_status(view.upper.locate(path))
        return read is not None and all(each and each.st_mtime_ns != read for each in statuses)

    return [
        *(each for each in opened if all(databases.has_changed(each, journal, layer) for layer in (view.upper, None))),
        *(
            path
            for path in journal.list_paths(Event.TRUNCATED, Event.WRITTEN)
            if path not in parts and is_contested(path)
        ),
    ]


class _Publisher:
    def __init__(self, view: Overlay, since: float, relocate: Relocation) -> None:
        self._upper = view.upper
        self._journal = view.read_journal()
        self._since = since
        self._relocate = relocate
        self._written: set[Path] = set()
        self._database_files: set[Path] = set()
        """The files that only SQLite may change."""
        self.change_times: list[int] = []

    def write_databases(self) -> None:
        for database in databases.list_databases(self._journal):
            files = databases.list_files(database)
            is_stale = all(self._is_stale(path) for path in files if path.exists())
            if self._relocate(database) != database or (is_stale and databases.is_replaced(database, self._journal)):
                continue
            self._database_files.update(files)
            if is_stale and databases.has_changed(database, self._journal, self._upper):
                databases.publish_database(database, self._upper, partial(self._has_conflict, database))
                self.change_times.append(max(each.st_ctime_ns for each in map(read_status, files) if each))

    def _has_conflict(self, database: Path) -> bool:
        return self._since == math.inf and databases.has_changed(database, self._journal)

    def write_entries(self) -> None:
        for path in self._journal.list_paths(*WRITES):
            if path not in self._written and self._upper.has_entry(path):
                self._write_entry(path)
        for name, mode in self._journal.entries[Event.PERMITTED].items():
            if self._is_stale(Path(name)):
                with suppress(PermissionError):  # another user's folder
                    Path(name).chmod(stat.S_IMODE(mode))

    def remove_entries(self) -> None:
        """Remove only what the run has removed. Another process may have added files to a folder meanwhile."""
        for path in reversed(self._journal.list_paths(Event.REMOVED)):
            is_kept = self._upper.has_entry(path) or path in self._database_files
            if is_kept or self._relocate(path) != path or read_status(path) is None:
                continue
            if path.is_symlink() or not path.is_dir():
                path.unlink(missing_ok=True)
            elif not any(path.iterdir()) and not path.is_mount():
                path.rmdir()

    def _is_stale(self, path: Path) -> bool:
        status = read_status(path)
        return status is not None and status.st_ctime_ns < self._since

    def _write_entry(self, path: Path) -> None:
        self._written.add(path)
        if path in self._database_files:
            return
        source = self._upper.locate(path)
        target = self._relocate(path)
        if source.is_symlink() or not source.is_dir():
            if target != path or read_status(target) is None or self._is_stale(target):
                self._write_file(path, source, target)
                self.change_times.append(target.lstat().st_ctime_ns)
            return
        if self._is_stale(target) and (target.is_symlink() or not target.is_dir()):
            target.unlink()
        target.mkdir(stat.S_IMODE(source.stat().st_mode) & ~stat.S_ISVTX | stat.S_IRWXU, parents=True, exist_ok=True)
        for child in source.iterdir():  # the journal has the entries of a renamed folder under their former names
            if not read_marker(child) and not is_merged(child):
                self._write_entry(path / child.name)

    def _write_file(self, path: Path, source: Path, target: Path) -> None:
        """Write an existing file in place, because other processes may have it open."""
        new = source.lstat()
        old = read_status(target)
        is_regular = old is not None and stat.S_ISREG(old.st_mode) and stat.S_ISREG(new.st_mode)
        if old is None or not (is_regular and os.access(target, os.W_OK)) or self._journal.has(path, Event.REMOVED):
            replace_entry(source, target)
            return
        if not self._journal.has(path, Event.TRUNCATED, Event.WRITTEN) and self._journal.has(path, Event.APPENDED):
            append_tail(source, self._journal.entries[Event.APPENDED][str(path)], target)
        elif (new.st_size, new.st_mtime_ns) != (old.st_size, old.st_mtime_ns) and not self._is_unchanged(path, new):
            shutil.copyfile(source, target)
        if new.st_mode != old.st_mode:
            shutil.copymode(source, target)

    def _is_unchanged(self, path: Path, copy: os.stat_result) -> bool:
        """Return whether the run has only opened a file, whose real content may be newer by now."""
        opened = self._journal.entries[Event.WRITTEN].get(str(path)), self._journal.find_read_time(path)
        return (copy.st_size, copy.st_mtime_ns) == opened and not self._journal.has(path, Event.TRUNCATED)


def append_tail(source: Path, offset: int, target: Path) -> int:
    """Append a file's bytes from `offset` on to another file, and return the offset of their end."""
    with source.open("rb") as tail, target.open("ab") as file:
        tail.seek(offset)
        shutil.copyfileobj(tail, file)
        return tail.tell()


def replace_entry(source: Path, target: Path) -> None:
    """Put a private file, link or pipe at a real path, atomically."""
    if target.is_dir() and not target.is_symlink():
        shutil.rmtree(target)
    target.parent.mkdir(parents=True, exist_ok=True)
    staged = target.with_name(f".muster-{os.urandom(8).hex()}")
    if source.is_symlink():
        staged.symlink_to(source.readlink())
    elif source.is_fifo():
        os.mkfifo(staged)
    elif _passes_on_permissions(target.parent) or not _link_file(source, staged):
        shutil.copy2(source, staged)
    staged.replace(target)


def _passes_on_permissions(folder: Path) -> bool:
    """Return whether a folder gives new files its group or access list, which a hard link would lack."""
    with suppress(OSError):
        return bool(folder.stat().st_mode & stat.S_ISGID) or "system.posix_acl_default" in os.listxattr(folder)
    return False


def _link_file(source: Path, target: Path) -> bool:
    with suppress(OSError):  # another file system, or one without hard links
        target.hardlink_to(source)
        return True
    return False
