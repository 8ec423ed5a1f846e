"""Data uploads in an object store, which can neither append to an object nor rename it.

Each chunk is an object, `uploads/DIGEST.chunks/OFFSET`, so that any API process can continue an upload. The last chunk
joins them into `data/DIGEST`. Housekeeping removes that like any other input that no job uses.
"""

import hashlib
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.uploads import UploadRejected, check_digest, data_key
from workers.common.storage.interface import Storage
from workers.common.storage.threads import map_ahead

CONCURRENT_CHUNKS = 4


class ObjectUploads:
    """An UploadStore in an object store."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    def is_complete(self, digest: str) -> bool:
        """Return whether the upload's joined object exists."""
        return self._storage.size(data_key(digest)) is not None

    def fetch(self, digest: str, folder: Path, limit: int) -> Path | None:
        """Download a complete upload into `folder`. Return None if it is missing or exceeds `limit` bytes."""
        size = self._storage.size(data_key(digest))
        if size is None or size > limit:
            return None
        with (folder / digest).open("wb") as file:
            file.writelines(self._storage.read_stream(data_key(digest), 0, size))
        return folder / digest

    def read_status(self, digest: str) -> tuple[int, bool]:
        """See UploadStore.read_status."""
        received = self._count_received(digest)  # first, because the chunks are deleted after they are joined
        size = self._storage.size(data_key(digest))
        return (received, False) if size is None else (size, True)

    def _count_received(self, digest: str) -> int:
        chunks = self._storage.scan(_chunk_folder(digest))
        return max((int(item.key.rpartition("/")[2]) + item.size for item in chunks), default=0)

    def append(self, digest: str, size: int, offset: int, chunk: bytes) -> None:
        """See UploadStore.append. Of concurrent chunks for one offset, put-if-absent selects one."""
        received, is_complete = self.read_status(digest)
        if is_complete:
            return
        if received == offset and chunk and self._storage.put(f"{_chunk_folder(digest)}/{offset:020d}", chunk):
            received += len(chunk)
        if received >= size:
            self._join_chunks(digest)

    def _join_chunks(self, digest: str) -> None:
        try:
            self._storage.put_stream(data_key(digest), self._read_verified(digest))
        except UploadRejected:
            self._storage.delete_tree(_chunk_folder(digest))
            if not self.is_complete(digest):  # otherwise a concurrent request has joined and deleted the chunks
                raise
        else:
            self._storage.delete_tree(_chunk_folder(digest))

    def _read_verified(self, digest: str) -> Iterator[bytes]:
        total = hashlib.sha256()
        keys = self._storage.list(_chunk_folder(digest))
        for chunk in filter(None, map_ahead(self._storage.read, keys, CONCURRENT_CHUNKS)):
            total.update(chunk)
            yield chunk
        check_digest(digest, total.hexdigest())

    def retain(self, digest: str) -> None:
        """See UploadStore.retain. A complete upload is retained from the start."""
        if not self.is_complete(digest):
            raise StorageError(Reason.of("refused_read", key=data_key(digest), why=Reason.of("missing_piece")))

    def release(self, digest: str) -> None:
        """Delete the upload's joined object."""
        self._storage.delete(data_key(digest))

    def remove_expired(self, before: datetime) -> None:
        """Delete the chunks of each upload that has received none since `before`."""
        chunks = [(item.key.rpartition("/")[0], item.modified) for item in self._storage.scan("uploads")]
        active = {prefix for prefix, modified in chunks if modified >= before.timestamp()}
        for prefix in {prefix for prefix, _ in chunks} - active:
            self._storage.delete_tree(prefix)


def _chunk_folder(digest: str) -> str:
    return f"uploads/{digest}.chunks"
