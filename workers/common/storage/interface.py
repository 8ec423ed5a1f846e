"""The write-once object storage interface, which a folder (folder.py) and an S3 bucket (s3.py) implement."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

CHUNK_BYTES = 4 << 20
"""The buffer size of streaming reads and writes."""
Chunk = bytes | memoryview


class StoredObject(NamedTuple):
    """An object's key and size in bytes."""

    key: str
    size: int
    link: str | None
    """An identity that all copies have if they share their bytes, as hard links do."""
    modified: float
    """The time of the last write, in seconds since the epoch, by the storage's clock."""


class Storage(Protocol):
    """Objects by key (relative, '/' between parts), durable once put."""

    is_remote: bool
    """Whether every call is a network request, which is worth batching or running in the background."""

    def put(self, key: str, data: bytes) -> bool:
        """Store an object atomically and durably. Return False and change nothing if the key exists.

        Of concurrent writers, exactly one succeeds, whatever the size.
        """
        ...

    def put_stream(self, key: str, chunks: Iterable[Chunk]) -> bool:
        """Store an object atomically and durably. Return False and change nothing if the key existed before the call.

        All of `chunks` are consumed, each before the next is requested. Nothing is stored if they raise.

        Unlike `put`, this does not arbitrate between concurrent writers: several may return True, and the object is
        then the whole content of any one. The key must have a single writer, or determine the content.
        """
        ...

    def replace(self, key: str, chunks: Iterable[Chunk]) -> None:
        """Like `put_stream`, but atomically overwrite the object if it exists.

        Never delete a key in order to write it again: an object store may execute the deletion after the write.
        """
        ...

    def upload(self, key: str, chunks: Iterable[Chunk], size: int, *, overwrite: bool) -> bool:
        """Like `put_stream`, or with `overwrite` like `replace`, for `size` bytes, which may exceed their limit.

        Return whether the store has confirmed with a checksum that the object consists of these chunks.
        """
        ...

    def copy(self, source: str, target: str) -> None:
        """Copy an object unless `target` exists, as `put_stream` would. The copies can be deleted independently."""
        ...

    def read(self, key: str) -> bytes | None:
        """Return the object, or None."""
        ...

    def read_prefix(self, key: str, size: int) -> bytes | None:
        """Return at most the first `size` bytes of the object, or None."""
        ...

    def read_into(self, key: str, offset: int, buffer: memoryview) -> None:
        """Fill a buffer from a byte range of the object. Raise StorageError if the range does not exist."""
        ...

    def read_stream(self, key: str, offset: int, size: int) -> Iterator[Chunk]:
        """Yield a byte range, with read-ahead. A chunk is valid until the next is requested. Raises as `read_into`."""
        ...

    def size(self, key: str) -> int | None:
        """Return the object's size in bytes, or None."""
        ...

    def digest(self, key: str) -> tuple[int, str] | None:
        """Return the object's size and SHA-256 without holding it in memory, or None."""
        ...

    def list(self, prefix: str) -> list[str]:
        """Return the keys directly or indirectly below `prefix`, sorted."""
        ...

    def delete(self, key: str) -> None:
        """Remove the object if it is there."""
        ...

    def scan(self, prefix: str) -> Iterator[StoredObject]:
        """Yield everything that takes space below `prefix`, including mutable files and interrupted puts."""
        ...

    def delete_tree(self, prefix: str) -> None:
        """Remove everything below `prefix`, including mutable files. Several processes may do so at once."""
        ...

    def remove_staging(self, prefix: str) -> None:
        """Remove what interrupted puts have left below `prefix`. To be called only while nothing is written there."""
        ...
