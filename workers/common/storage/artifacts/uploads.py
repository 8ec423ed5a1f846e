"""Storage of data uploads: content-addressed files that arrive in chunks.

In a folder, an upload grows as `uploads/DIGEST.partial`, becomes `uploads/DIGEST` once it is verified, and moves to
`data/DIGEST` when a job uses it. Only `uploads/` expires. Housekeeping moves a file back there when no job has used it
for a while. object_uploads.py has the equivalent for object stores.
"""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Protocol

from workers.common.errors import StorageError, WorkerError
from workers.common.messages.reason import Reason
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Storage

MAX_CHUNK_BYTES = 16 << 20
RESERVED_BYTES = 256 << 20
"""Disk space that an upload must leave free."""


class UploadRejected(WorkerError):
    """An upload does not match its digest, or does not fit in the storage."""


def data_key(digest: str) -> str:
    """Return the storage key of an upload that a job uses."""
    return f"data/{digest}"


class UploadStore(Protocol):
    """The uploads in a storage. Several processes may work on the same upload."""

    def is_complete(self, digest: str) -> bool:
        """Return whether an upload is complete, and postpone its expiry."""
        ...

    def fetch(self, digest: str, folder: Path, limit: int) -> Path | None:
        """Return a file with a complete upload's content, or None. At most `limit` bytes are downloaded to `folder`."""
        ...

    def read_status(self, digest: str) -> tuple[int, bool]:
        """Return the number of bytes received, and whether the upload is complete."""
        ...

    def append(self, digest: str, size: int, offset: int, chunk: bytes) -> None:
        """Append a chunk if it continues the upload, and verify the upload once it has `size` bytes."""
        ...

    def retain(self, digest: str) -> None:
        """Keep a complete upload until it is released. Idempotent."""
        ...

    def release(self, digest: str) -> None:
        """Give up a retained upload. Idempotent, and quick whatever its size."""
        ...

    def remove_expired(self, before: datetime) -> None:
        """Delete the uploads that are not retained and have been idle since `before`."""
        ...


def list_retained(storage: Storage) -> list[str]:
    """Return the digests of the retained uploads."""
    return [key.removeprefix(data_key("")) for key in storage.list(data_key(""))]


def check_digest(digest: str, found: str) -> None:
    """Raise UploadRejected unless the received data has the announced SHA-256."""
    if found != digest:
        raise UploadRejected(Reason.of("upload_digest_mismatch", value=found, wanted=digest))


class FolderUploads:
    """An UploadStore in a folder."""

    def __init__(self, storage: FolderStorage) -> None:
        self._storage = storage
        self._pending = storage.place("uploads")

    def is_complete(self, digest: str) -> bool:
        """See UploadStore.is_complete."""
        return self.find(digest) is not None

    def fetch(self, digest: str, folder: Path, limit: int) -> Path | None:
        """See UploadStore.fetch. Nothing is copied."""
        return self.find(digest)

    def find(self, digest: str) -> Path | None:
        """Return the file of a complete upload, and postpone its expiry."""
        with _reporting_errors(digest), suppress(FileNotFoundError):
            os.utime(self._pending / digest)
            return self._pending / digest
        return None if self._storage.size(data_key(digest)) is None else self._storage.place(data_key(digest))

    def read_status(self, digest: str) -> tuple[int, bool]:
        """See UploadStore.read_status."""
        # Look in the order in which the file is renamed, so that a concurrent rename cannot hide it.
        received = self._storage.size(f"uploads/{digest}.partial") or 0
        if self.find(digest) is None:
            return received, False
        return self._storage.size(f"uploads/{digest}") or self._storage.size(data_key(digest)) or 0, True

    def append(self, digest: str, size: int, offset: int, chunk: bytes) -> None:
        """Append a chunk to the partial file under a file lock. At `size` bytes, verify and publish the file."""
        path = self._pending / f"{digest}.partial"
        with _reporting_errors(digest):
            self._pending.mkdir(parents=True, exist_ok=True)
            with path.open("a+b") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                if self.find(digest) is not None:
                    path.unlink(missing_ok=True)
                    return
                is_current_file = path.exists() and os.path.samestat(os.fstat(file.fileno()), path.stat())
                if not is_current_file:
                    return  # discarded while this request waited for the lock
                if file.seek(0, os.SEEK_END) == offset:
                    self._check_space(size - offset)
                    file.write(chunk)
                    file.flush()
                    os.fsync(file.fileno())
                if file.tell() >= size:
                    file.seek(0)
                    _publish(path, digest, hashlib.file_digest(file, "sha256").hexdigest())

    def _check_space(self, needed: int) -> None:
        free = max(0, shutil.disk_usage(self._pending).free - RESERVED_BYTES)
        if needed > free:
            raise UploadRejected(Reason.of("upload_disk_full", size=needed, free=free))

    def retain(self, digest: str) -> None:
        """Move a complete upload to its data key, where it does not expire."""
        target = self._storage.place(data_key(digest))
        with _reporting_errors(digest):
            target.parent.mkdir(exist_ok=True)
            with suppress(FileNotFoundError):
                (self._pending / digest).rename(target)
            with target.open("rb") as file:
                os.fsync(file.fileno())

    def release(self, digest: str) -> None:
        """See UploadStore.release. The file is deleted when it expires."""
        with _reporting_errors(digest), suppress(FileNotFoundError):
            self._pending.mkdir(exist_ok=True)
            self._storage.place(data_key(digest)).rename(self._pending / digest)

    def remove_expired(self, before: datetime) -> None:
        """Delete the pending files whose modification time precedes `before`."""
        cutoff = before.timestamp()
        for path in list(self._pending.glob("*")):
            with suppress(FileNotFoundError):
                if path.stat().st_mtime >= cutoff:
                    continue
                # Hide the file and check again, because `find` may just have promised it to a submission.
                hidden = path.rename(path.with_name(f"{path.name}.expired"))
                if hidden.stat().st_mtime < cutoff:
                    hidden.unlink()
                else:
                    hidden.rename(path)


def _publish(path: Path, digest: str, found: str) -> None:
    if found != digest:
        path.unlink()
    check_digest(digest, found)
    path.rename(path.with_name(digest))


@contextmanager
def _reporting_errors(digest: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageError(Reason.of("refused_write", key=data_key(digest), why=error)) from error
