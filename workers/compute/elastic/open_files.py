"""The files that an elastic script keeps open, which must continue when another rank's contents replace theirs."""

import csv
import io
import logging
import os
import sys
import traceback
import weakref
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from workers.data.descriptors import list_child_writers, list_own_mappings, list_own_writers
from workers.snapshot.continuing import continue_archive, continue_handlers, locate_stream
from workers.snapshot.nodes import is_open
from workers.snapshot.streams import (
    ARCHIVE_TYPES,
    FILE_TYPES,
    OPEN_STREAMS,
    find_script_objects,
    find_streams,
    list_handlers,
    list_streams,
    list_written_by,
)

EVENT_WRITERS = "SummaryWriter", "LogWriter"
"""TensorBoard's and VisualDL's writers, whose threads keep records for minutes."""
CSV_OPTIONS = "delimiter", "doublequote", "escapechar", "lineterminator", "quotechar", "quoting", "skipinitialspace"
MAX_TOUCHED_BYTES = 64 << 20
"""A larger mapped file is not read again for each upload."""


class OpenFiles:
    """The open files in `root` and `outside`, and the streams of `objects` that write to them."""

    def __init__(self, root: Path, objects: Collection[Any], outside: Collection[Path] = ()) -> None:
        self._outside = outside
        self._root = root.resolve()
        self._objects = objects
        self._handlers = weakref.WeakSet(list_handlers())
        self._opened: set[weakref.ref[Any]] | None = None
        self._found = weakref.WeakSet[Any]()
        """Weak, because a script may rely on a file being closed when its last reference goes."""
        self._mapped: set[Path] = set()

    def flush(self) -> None:
        """Write what the streams have buffered."""
        writers = [item for item in self._objects if type(item).__name__ in EVENT_WRITERS]
        for item in (*writers, *list_handlers(), *list_streams(self._objects), *self._list_streams()):
            with suppress(AttributeError, ValueError, BrokenPipeError):  # it cannot be flushed, or is closed
                item.flush()
        self._flush_mappings()

    def _flush_mappings(self) -> None:
        """Let the upload see writes to mapped files, of which only the first to each page changes the file's time."""
        writable = (each.path for each in list_own_mappings() if each.is_writable)
        mapped = {path for path in writable if path.is_relative_to(self._root)}
        for path in mapped | self._mapped:
            with suppress(FileNotFoundError):
                if path.stat().st_size <= MAX_TOUCHED_BYTES:
                    os.utime(path)
                else:  # once a page is written to the disk, its next write counts as a first one
                    with path.open("rb") as file:
                        os.fsync(file.fileno())
        self._mapped = mapped

    def commit_connections(self) -> None:
        """In the script's thread: commit its SQLite connections and drop their caches, before their files change."""
        sqlite3 = sys.modules["_sqlite3"]
        variables = [value for frame, _ in traceback.walk_stack(sys._getframe(1)) for value in frame.f_locals.values()]
        kinds = sqlite3.Connection, *sqlite3.Connection.__subclasses__()
        for connection in find_script_objects([*variables, *self._objects], kinds):
            with suppress(sqlite3.Error):  # it is closed, or belongs to another thread
                if connection.in_transaction:
                    connection.execute("COMMIT")
                    connection.execute("BEGIN")  # the script's own COMMIT needs a transaction
                connection.execute("PRAGMA shrink_memory")

    def _list_streams(self) -> list[Any]:
        """A stream such as gzip's wraps a result of `open`, so the slow search is needed only after one is added."""
        opened = OPEN_STREAMS.list_recorded()
        if self._opened is None or not self._opened.issuperset(map(weakref.ref, opened)):
            self._opened = set(map(weakref.ref, opened))
            self._found = weakref.WeakSet(find_streams(self._objects))
        return [*self._found, *opened]

    def read_positions(self) -> dict[str, int]:
        """Return the offset of each open file, for `resume`."""
        own = (
            each for each in list_own_writers() if each.path.is_relative_to(self._root) or each.path in self._outside
        )
        return {self._name(each.path): each.position for each in own}

    def name_late_logs(self) -> tuple[str, ...]:
        """Name the open files of the logging handlers that the callbacks have added since construction."""
        late = (
            each for each in list_handlers() if isinstance(each, logging.FileHandler) and each not in self._handlers
        )
        return tuple(ascii(Path(each.baseFilename).name)[1:-1] for each in late if each.stream is not None)

    def resume(self, rewritten: Collection[Path], positions: Mapping[str, int]) -> list[str]:
        """Continue the files that now have other contents, and name those whose writers depend on the old ones."""
        for each in list_own_writers():
            if each.path in rewritten or self._name(each.path) in positions:
                size = each.path.stat().st_size  # a file outside the workspace may have been removed since
                os.lseek(each.number, min(positions.get(self._name(each.path), size), size), os.SEEK_SET)
        continue_handlers(lambda path: self._name(Path(path)) in positions)
        streams = find_streams(self._objects) if rewritten else []
        broken = {*_list_unknown_writers([*streams, *OPEN_STREAMS.list_recorded()])}
        for stream in streams:
            path = locate_stream(stream)
            if isinstance(stream, ARCHIVE_TYPES) and path in rewritten and not continue_archive(stream):
                broken.add(path)
        return sorted(path.name for path in broken.intersection(rewritten))

    def _name(self, path: Path) -> str:
        name = os.path.relpath(path, self._root) if path.is_relative_to(self._root) else str(path)
        return ascii(name)  # MessagePack cannot hold a name that is not UTF-8


def _list_unknown_writers(streams: Iterable[Any]) -> Iterable[Path]:
    """Yield the files of native code that may keep a part in memory, as HDF5 does, and of children with own offsets."""
    own = list_own_writers()
    known = set(map(locate_stream, streams))
    has_random_access = (each for each in own if each.flags & (os.O_ACCMODE | os.O_APPEND) == os.O_RDWR)
    yield from {each.path for each in has_random_access} - known
    inherited = {each.path for each in own}
    yield from {each.path for each in list_child_writers() if not each.flags & os.O_APPEND} - inherited


def reduce_stream(item: Any) -> Any:
    """Pickle a file that a callback has opened for writing as its path and offset. See `Pickler.reducer_override`."""
    if type(item) not in FILE_TYPES or item in (sys.stdout, sys.stderr):
        return NotImplemented
    buffer = getattr(item, "buffer", item)
    if type(buffer) not in FILE_TYPES:
        return NotImplemented
    encoding = getattr(item, "encoding", None)
    if not is_open(item):
        return _reopen_stream, (os.devnull, "a", encoding, None)
    path = locate_stream(item)
    if not path.is_file():
        return NotImplemented
    return _reopen_stream, (str(path), "a+" if "a" in buffer.mode else "r+", encoding, buffer.tell())


def reduce_csv_writer(writer: Any) -> Any:
    """Pickle a `csv.writer` that a callback has created as its file and its format."""
    streams = [each for each in list_written_by(writer) if isinstance(each, io.TextIOWrapper)]
    if len(streams) != 1:
        return NotImplemented
    return partial(csv.writer, **{name: getattr(writer.dialect, name) for name in CSV_OPTIONS}), (streams[0],)


def _reopen_stream(path: str, mode: str, encoding: str | None, position: int | None) -> io.IOBase:
    stream: Any = open(path, mode if encoding else f"{mode}b", encoding=encoding)  # noqa: PTH123, SIM115 - the script's
    if position is None:
        stream.close()
    else:
        stream.seek(position)
    return stream  # type: ignore[no-any-return]
