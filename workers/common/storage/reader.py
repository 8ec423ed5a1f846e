"""A seekable binary file over a stored object, for libraries that read files."""

import io
from collections.abc import Iterator
from typing import Any

from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.interface import CHUNK_BYTES, Chunk, Storage


class _ObjectReader(io.RawIOBase):
    """Reads sequentially from one stream with read-ahead. Only a seek backward or far forward starts a new stream."""

    def __init__(self, storage: Storage, key: str, size: int) -> None:
        self._storage, self._key, self._size = storage, key, size
        self._position = 0
        self._stream: Iterator[Chunk] | None = None
        self._chunk, self._chunk_start = memoryview(b""), 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        data = self._advance()[: len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _advance(self) -> memoryview:
        """Return the bytes from the position to the end of its chunk."""
        stream, self._stream = self._stream, None  # a stream that raises is not used again
        if stream is None or not 0 <= self._position - self._chunk_start <= len(self._chunk) + CHUNK_BYTES:
            stream = self._storage.read_stream(self._key, self._position, self._size - self._position)
            self._chunk, self._chunk_start = memoryview(b""), self._position
        while self._position >= self._chunk_start + len(self._chunk):
            self._chunk_start += len(self._chunk)
            self._chunk = memoryview(next(stream))
        self._stream = stream
        return self._chunk[self._position - self._chunk_start :]


def open_reader(storage: Storage, key: str) -> io.BufferedReader:
    """Open an object for reading. Raises StorageError if it does not exist."""
    if (size := storage.size(key)) is None:
        raise StorageError(Reason.of("refused_read", key=key, why=Reason.of("missing_piece")))
    return io.BufferedReader(_ObjectReader(storage, key, size))
