"""The interface to a job's own files, and its implementation for paths. buckets.py implements it for S3."""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, Protocol

from workers.common.errors import DiskUnwritable, ProgramError, StorageError, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.storage.folder import FolderStorage

BROKEN_LINK = "broken link"
"""The version of a symbolic link whose target is missing."""
OUTAGE_ERRORS = frozenset(
    {errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ECONNABORTED}
)
"""The errors of a network file system that has lost its server."""
ABSENT = (FileNotFoundError, NotADirectoryError)


class FileChanged(ProgramError):
    """A file is missing, or no longer has the size and version with which it was listed."""


class AccessDenied(ProgramError):
    """The job may not read or write a location."""


class Entry(NamedTuple):
    """A file. Its version, a modification time or an ETag, changes with each write."""

    key: str
    size: int
    version: str


class Store(Protocol):
    """Files by key. Each call is one attempt, and raises StorageUnavailable if another may succeed."""

    root: str
    """What precedes a key in a file's path or URL."""
    is_remote: bool

    def stat(self, key: str) -> Entry | None:
        """Return a file, or None if the key is missing or a folder."""
        ...

    def scan(self, key: str, enters: Callable[[str], bool]) -> list[Entry]:
        """Return the files in a folder, and all below the subfolders whose names `enters` accepts, in any order.

        Hidden files may be omitted.
        """
        ...

    def read_range(self, entry: Entry, offset: int, size: int) -> bytes:
        """Return a non-empty byte range of this version of a file, or raise FileChanged."""
        ...

    def write(self, key: str, chunks: Iterable[bytes]) -> None:
        """Create or overwrite a file atomically and durably."""
        ...

    def delete(self, key: str) -> None:
        """Remove a file if it exists."""
        ...

    def remove_staging(self, key: str) -> None:
        """Remove what killed writes have left below a folder."""
        ...


class FileSystem:
    """A Store whose keys are absolute paths without the first slash. It follows symbolic links."""

    root = "/"
    is_remote = False

    def stat(self, key: str) -> Entry | None:
        """Return the regular file at this path, or None."""
        with _translate_errors(key):
            status = _read_status(f"/{key}")
        return _describe(key, status) if status and stat.S_ISREG(status.st_mode) else None

    def scan(self, key: str, enters: Callable[[str], bool]) -> list[Entry]:
        """See Store.scan."""
        return list(self._walk(key, enters, ()))

    def _walk(self, key: str, enters: Callable[[str], bool], ancestors: tuple[str, ...]) -> Iterator[Entry]:
        real = os.path.realpath(f"/{key}")
        if real in ancestors:  # a cycle of links
            return
        with _translate_errors(key):
            try:
                names = [name for name in os.listdir(real) if not name.startswith(".") and name != "lost+found"]
            except ABSENT:
                return
        for child in (os.path.join(key, name) for name in names):
            with _translate_errors(child):
                status = _read_status(f"/{child}")
            if status is None:
                yield from [Entry(child, 0, BROKEN_LINK)] if os.path.islink(f"/{child}") else []
            elif stat.S_ISREG(status.st_mode):
                yield _describe(child, status)
            elif stat.S_ISDIR(status.st_mode) and enters(os.path.basename(child)):
                yield from self._walk(child, lambda _: True, (*ancestors, real))

    def read_range(self, entry: Entry, offset: int, size: int) -> bytes:
        """See Store.read_range.

        A mapped file would raise SIGBUS if it were truncated, and a descriptor that stayed open would hide a
        replacement. Opening a file also makes NFS revalidate its attributes.
        """
        with _translate_errors(entry.key):
            try:
                with open(f"/{entry.key}", "rb", buffering=0) as file:
                    data = b""
                    while len(data) < size and (more := os.pread(file.fileno(), size - len(data), offset + len(data))):
                        data += more
                    found = _describe(entry.key, os.fstat(file.fileno()))
            except ABSENT:
                raise FileChanged(Reason.of(Code.TOKENS_FILE_MISSING, file=f"/{entry.key}")) from None
        if found != entry or len(data) < size:
            raise FileChanged(Reason.of("tokens_file_modified", file=f"/{entry.key}"))
        return data

    def write(self, key: str, chunks: Iterable[bytes]) -> None:
        """Write a staging file beside the target, and rename it over the target."""
        path = Path("/", key)
        with _translate_errors(key), _expose_cause():
            FolderStorage(path.parent).replace(path.name, chunks)

    def delete(self, key: str) -> None:
        """See Store.delete."""
        with _translate_errors(key):
            Path("/", key).unlink(missing_ok=True)

    def remove_staging(self, key: str) -> None:
        """See Store.remove_staging."""
        with _translate_errors(key), _expose_cause():
            FolderStorage(Path("/", key)).remove_staging("")


def _read_status(path: str) -> os.stat_result | None:
    try:
        return os.stat(path)
    except OSError as error:
        if isinstance(error, ABSENT) or error.errno == errno.ELOOP:
            return None
        raise


def _describe(key: str, status: os.stat_result) -> Entry:
    # The inode and the change time would differ after a `chmod` or a hard link, and between the nodes' copies.
    return Entry(key, status.st_size, str(status.st_mtime_ns))


@contextmanager
def _expose_cause() -> Iterator[None]:
    """Raise the OSError behind an error of FolderStorage, whose remedies concern the installation's storage."""
    try:
        yield
    except StorageError as error:
        cause = error.__cause__
        is_full = isinstance(error, DiskUnwritable) and getattr(cause, "errno", 0) != errno.EROFS
        if isinstance(cause, OSError) and not is_full:
            raise cause from None
        raise


@contextmanager
def _translate_errors(key: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if isinstance(error, PermissionError) or error.errno == errno.EROFS:
            raise AccessDenied(Reason.of(Code.TOKENS_PATH_DENIED, path=f"/{key}", why=error.strerror)) from None
        why = Reason.of(Code.TOKENS_PATH_FAILED, path=f"/{key}", why=error.strerror)
        if error.errno in OUTAGE_ERRORS:
            raise StorageUnavailable(why) from None
        raise (StorageError if error.errno == errno.EIO else ProgramError)(why) from None
