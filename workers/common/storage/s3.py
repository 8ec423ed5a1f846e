"""Write-once object storage in an S3 bucket, through obstore. See docs/decisions/clusters.md.

`put` is one conditional request with a random write id in its metadata. After a lost response, the retry recognizes its
own object. Comparing content would let two writers of equal bytes both win.
"""

import hashlib
import math
import re
import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING

import obstore
from obstore.exceptions import AlreadyExistsError
from obstore.store import S3Store

from workers.common.errors import StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.storage.config import IF_NONE_MATCH, S3Config, Timeouts, WatchedConfig
from workers.common.storage.etags import PartDigests
from workers.common.storage.interface import CHUNK_BYTES, Chunk, StoredObject
from workers.common.storage.multipart import MAX_PARTS, abort_uploads, copy_in_parts
from workers.common.storage.s3_client import build_client, translate_errors
from workers.common.storage.s3_listing import list_tree
from workers.common.storage.s3_reads import read_body, request_range
from workers.common.storage.threads import feed_consumer, map_ahead

if TYPE_CHECKING:
    from obstore import GetResult

PART_BYTES = 16 << 20
MAX_PART_BYTES = 512 << 20
"""An upload of a known size takes larger parts if it needs them, up to S3's object size of 5 TB."""
CONCURRENT_PARTS = 4
RANGE_BYTES = 8 << 20
CONCURRENT_RANGES = 8
SMALL_PUT_BYTES = 256 << 10
"""Larger puts get the timeout of a transfer."""
MAX_SERVER_COPY_BYTES = 4 << 30
"""S3 copies at most 5 GB in one request."""
MAX_COPY_ATTEMPTS = 3
MAX_DELETE_KEYS = 1000
MAX_CLIENTS = 4
"""One client for each combination: with and without a response timeout, and a vendor's put-if-absent header."""
CONFLICT_DELAY_SECONDS = 0.1
WRITE_ID = "muster-write"
"""The metadata field by which a retried write recognizes its own object."""
INVALID_KEY = re.compile(r"(^|/)\.{0,2}(/|\Z)|[\x00-\x1f\x7f\ud800-\udfff]")


class S3Storage:
    """A Storage in a bucket. It is thread-safe, but a forked child must not use it.

    If the configuration comes from the file at `path`, each request uses the keys that the file has by then.
    """

    is_remote = True

    def __init__(self, config: S3Config, timeouts: Timeouts, path: Path | None = None) -> None:
        self._config = WatchedConfig(config, path)
        self._timeouts = timeouts
        self._build_client = lru_cache(MAX_CLIENTS)(build_client)

    @property
    def config(self) -> S3Config:
        """The configuration, with the latest keys."""
        return self._config.read()

    @property
    def _client(self) -> S3Store:
        return self._select_client(is_upload=False)

    def _select_client(self, *, is_upload: bool, header: str = "") -> S3Store:
        """Return a cached client. An upload has no response timeout, which would include the time to send its body."""
        timeouts = self._timeouts
        idle_timeout = None if is_upload else timeouts.response
        return self._build_client(self.config, timeouts.transfer, timeouts.retry, idle_timeout, header)

    def put(self, key: str, data: bytes) -> bool:
        """See Storage.put. This is one conditional request, so of concurrent writers exactly one succeeds."""
        return self._put_object(key, data) is not None

    def _put_object(self, key: str, data: bytes) -> str | None:
        """Return the new object's ETag, "" if that is unknown, or None if the key exists."""
        write_id = secrets.token_hex(16)
        deadline = time.monotonic() + self._timeouts.retry
        while True:
            try:
                return self._put_if_absent(_check_key(key), data, write_id)
            except StorageUnavailable:  # obstore does not repeat a conditional put whose response was lost
                if time.monotonic() >= deadline:
                    raise
                time.sleep(CONFLICT_DELAY_SECONDS)

    def _put_if_absent(self, key: str, data: bytes, write_id: str) -> str | None:
        # obstore sends If-None-Match in the mode "create". Any other header must be a default of the client.
        condition = self.config.put_condition
        header = "" if condition == IF_NONE_MATCH else condition
        client = self._select_client(is_upload=len(data) > SMALL_PUT_BYTES, header=header)
        with translate_errors(self.config, key), suppress(AlreadyExistsError):
            result = obstore.put(
                client,
                key,
                data,
                mode="overwrite" if header else "create",
                attributes={WRITE_ID: write_id},
                use_multipart=False,
            )
            return result["e_tag"] or ""
        if (found := self._read_write_id(key)) is None:
            # obstore reports 409 like 412, but it means that a concurrent write, which may fail, was in progress.
            raise StorageUnavailable(Reason.of(Code.S3_FAILED, url=f"{self.config.url}/{key}", why="409 Conflict"))
        return "" if found == write_id else None

    def _read_write_id(self, key: str) -> str | None:
        found = self._read_headers(key)
        return None if found is None else found.attributes.get(WRITE_ID, "")

    def _read_headers(self, key: str) -> "GetResult | None":
        """Return the response to a HEAD request, or None if the object is missing.

        A refused HEAD is repeated as a GET, because only a response body tells expired keys from wrong ones.
        """
        with suppress(FileNotFoundError):
            with suppress(StorageRefused), translate_errors(self.config, key):
                return obstore.get(self._client, key, options={"head": True})
            with translate_errors(self.config, key):
                return obstore.get(self._client, key)
        return None

    def put_stream(self, key: str, chunks: Iterable[Chunk]) -> bool:
        """See Storage.put_stream.

        Above PART_BYTES this is a multipart upload, which obstore cannot complete conditionally. The key is checked
        just before the completion instead, so concurrent writers of one large key must write the same content.
        """
        return self._put_chunks(_check_key(key), _copy_chunks(chunks), PART_BYTES) is not None

    def replace(self, key: str, chunks: Iterable[Chunk]) -> None:
        """Overwrite the object unconditionally, in parts of PART_BYTES."""
        self._write_multipart(_check_key(key), _copy_chunks(chunks), PART_BYTES)

    def upload(self, key: str, chunks: Iterable[Chunk], size: int, *, overwrite: bool) -> bool:
        """See Storage.upload. The checksum is the ETag."""
        part_bytes = min(max(PART_BYTES, math.ceil(size / MAX_PARTS)), MAX_PART_BYTES)
        digests = PartDigests(part_bytes)
        write = self._write_multipart if overwrite else self._put_chunks
        etag = write(_check_key(key), digests.observe(_copy_chunks(chunks)), part_bytes)
        return digests.matches(etag or "")

    def _put_chunks(self, key: str, chunks: Iterator[bytes], part_bytes: int) -> str | None:
        """Like `_put_object`, with a multipart upload above PART_BYTES."""
        head: list[bytes] = []
        size = 0
        for chunk in chunks:
            head.append(chunk)
            size += len(chunk)
            if size > PART_BYTES:
                buffered = (head.pop(0) for _ in range(len(head)))  # frees each chunk once it is sent
                return self._put_multipart(key, chain(buffered, chunks), part_bytes)
        return self._put_object(key, b"".join(head))

    def _put_multipart(self, key: str, chunks: Iterator[bytes], part_bytes: int) -> str | None:
        def produce() -> Iterator[bytes]:
            yield from chunks
            if self.size(key) is not None:
                raise _KeyExists

        if self.size(key) is not None:
            for _ in chunks:  # callers compute checksums as the chunks are consumed
                pass
            return None
        try:
            return self._write_multipart(key, produce(), part_bytes)
        except _KeyExists:
            return None

    def _write_multipart(self, key: str, chunks: Iterator[bytes], part_bytes: int) -> str:
        """Return the object's ETag, or "" if that is unknown."""
        write_id = secrets.token_hex(16)
        is_sent = False

        def produce() -> Iterator[bytes]:
            nonlocal is_sent
            yield from self._limit_size(key, chunks, part_bytes * MAX_PARTS)
            is_sent = True

        try:
            return feed_consumer(partial(self._send_parts, key, write_id, part_bytes), produce())
        except StorageError:
            if not is_sent or self._read_write_id(key) != write_id:  # otherwise only the last response was lost
                raise
        return ""

    def _limit_size(self, key: str, chunks: Iterator[bytes], limit: int) -> Iterator[bytes]:
        size = 0
        for chunk in chunks:
            size += len(chunk)
            if size > limit:
                raise StorageRefused(Reason.of("s3_too_large", url=f"{self.config.url}/{key}", limit=limit >> 30))
            yield chunk

    def _send_parts(self, key: str, write_id: str, part_bytes: int, chunks: Iterator[bytes]) -> str:
        try:
            with translate_errors(self.config, key):
                result = obstore.put(
                    self._select_client(is_upload=True),
                    key,
                    chunks,
                    attributes={WRITE_ID: write_id},
                    chunk_size=part_bytes,
                    max_concurrency=CONCURRENT_PARTS,
                )
        except FileNotFoundError:  # a cleanup has aborted the upload
            why = "404 Not Found (NoSuchUpload)"
            raise StorageUnavailable(Reason.of(Code.S3_FAILED, url=f"{self.config.url}/{key}", why=why)) from None
        if not result["e_tag"]:
            raise StorageUnavailable(Reason.of("s3_write_unconfirmed", url=f"{self.config.url}/{key}"))
        return result["e_tag"]

    def copy(self, source: str, target: str) -> None:
        """See Storage.copy. The store copies the bytes, and may fail after status 200, so the target is checked."""
        if self.size(target) is not None:
            return
        for _ in range(MAX_COPY_ATTEMPTS):
            if (size := self.size(source)) is None:
                raise self._report_missing(source, 1)
            self._request_copy(source, target, size)
            if (copied := self.size(target)) is None:
                continue
            if copied != size:  # a later call would accept this object
                self.upload(target, self.read_stream(source, 0, size), size, overwrite=True)
            return
        url = f"{self.config.url}/{target}"
        raise StorageUnavailable(
            Reason.of(Code.S3_COPY_UNCONFIRMED, source=source, url=url, attempts=MAX_COPY_ATTEMPTS)
        )

    def _request_copy(self, source: str, target: str, size: int) -> None:
        if size > MAX_SERVER_COPY_BYTES:
            try:
                copy_in_parts(self.config, self._timeouts, source, target, size)
            except StorageRefused:  # the store may lack UploadPartCopy; any other cause is raised again
                self.upload(target, self.read_stream(source, 0, size), size, overwrite=False)
            return
        try:
            with translate_errors(self.config, target):
                obstore.copy(self._select_client(is_upload=True), source, target)
        except FileNotFoundError:
            raise self._report_missing(source, size or 1) from None

    def read(self, key: str) -> bytes | None:
        """Return the object from one GET request, or None if it is missing."""
        with suppress(FileNotFoundError), translate_errors(self.config, key):
            return bytes(read_body(self.config, key, obstore.get(self._client, _check_key(key))))
        return None

    def read_prefix(self, key: str, size: int) -> bytes | None:
        """See Storage.read_prefix. This is one request, or two if the store does not serve a range beyond the end."""
        data = self._fetch_range(key, 0, size)
        return None if data is None else bytes(data)

    def read_into(self, key: str, offset: int, buffer: memoryview) -> None:
        """See Storage.read_into. A large buffer is filled by concurrent range requests."""

        def fill(begin: int) -> None:
            part = buffer[begin : begin + RANGE_BYTES]
            part[:] = self._read_range(key, offset + begin, len(part))

        if len(buffer) > RANGE_BYTES:
            for _ in map_ahead(fill, range(0, len(buffer), RANGE_BYTES), CONCURRENT_RANGES):
                pass
        elif len(buffer):
            fill(0)

    def read_stream(self, key: str, offset: int, size: int) -> Iterator[Chunk]:
        """Yield a byte range in pieces of RANGE_BYTES, which concurrent range requests fetch ahead."""

        def fetch(begin: int) -> memoryview:
            return self._read_range(key, offset + begin, min(RANGE_BYTES, size - begin))

        return map_ahead(fetch, range(0, size, RANGE_BYTES), CONCURRENT_RANGES)

    def _read_range(self, key: str, offset: int, size: int) -> memoryview:
        data = self._fetch_range(key, offset, size)
        if data is None or len(data) != size:
            raise self._report_missing(key, offset + size)
        return data

    def _fetch_range(self, key: str, offset: int, size: int) -> memoryview | None:
        """Return the body of `request_range`, or None if it has no result or the object is missing."""
        with suppress(FileNotFoundError), translate_errors(self.config, key):
            if (response := request_range(self._client, _check_key(key), offset, size)) is not None:
                return read_body(self.config, key, response)
        return None

    def _report_missing(self, key: str, size: int) -> StorageError:
        return StorageError(Reason.of("s3_no_range", url=f"{self.config.url}/{key}", size=size))

    def size(self, key: str) -> int | None:
        """Return the object's size in bytes from a HEAD request, or None if it is missing."""
        found = self._read_headers(_check_key(key))
        return None if found is None else found.meta["size"]

    def digest(self, key: str) -> tuple[int, str] | None:
        """Download the object as a stream, and return its size and SHA-256, or None if it is missing."""
        if (size := self.size(key)) is None:
            return None
        total = hashlib.sha256()
        for chunk in self.read_stream(key, 0, size):
            total.update(chunk)
        return size, total.hexdigest()

    def list(self, prefix: str) -> list[str]:
        """Return the sorted keys below `prefix`, without those whose last part begins with a dot."""
        return sorted(item.key for item in self.scan(prefix) if not item.key.rpartition("/")[2].startswith("."))

    def scan(self, prefix: str) -> Iterator[StoredObject]:
        """See Storage.scan. The parts of incomplete multipart uploads are not included."""
        folder = _check_key(prefix.removesuffix("/")) if prefix else ""
        with translate_errors(self.config, prefix):
            for item in list_tree(self._client, self.config, self._timeouts, folder):
                yield StoredObject(item["path"], item["size"], None, item["last_modified"].timestamp())

    def delete(self, key: str) -> None:
        """See Storage.delete."""
        with suppress(FileNotFoundError), translate_errors(self.config, key):
            obstore.delete(self._client, _check_key(key))

    def delete_tree(self, prefix: str) -> None:
        """Delete the objects below `prefix` in batches, and then list it again to confirm that they are gone."""
        objects = [*self.scan(_check_key(prefix))]
        keys = (item.key for item in objects)
        while batch := [*islice(keys, MAX_DELETE_KEYS)]:
            with suppress(FileNotFoundError), translate_errors(self.config, prefix):
                obstore.delete(self._client, batch)
        if objects:
            self._confirm_deletion(prefix, set(objects))

    def _confirm_deletion(self, prefix: str, deleted: set[StoredObject]) -> None:
        """Raise StorageUnavailable if an object remains. obstore counts a key that the response omits as deleted."""
        for item in self.scan(prefix):
            if item not in deleted:  # it was written meanwhile
                continue
            if self.size(item.key) is not None:  # otherwise it is a console's folder, or the listing is outdated
                raise StorageUnavailable(Reason.of("s3_delete_unconfirmed", url=f"{self.config.url}/{item.key}"))

    def remove_staging(self, prefix: str) -> None:
        """Abort the incomplete multipart uploads below `prefix`."""
        abort_uploads(self.config, self._timeouts, prefix)


class _KeyExists(Exception):
    """Aborts a multipart upload whose key another writer has taken."""


def _check_key(key: str) -> str:
    if INVALID_KEY.search(key):
        raise StorageError(Reason.of("refused_key", key=repr(key)))
    return key


def _copy_chunks(chunks: Iterable[Chunk]) -> Iterator[bytes]:
    """Yield bounded, immutable copies: obstore keeps a reference until a part is sent, and callers reuse buffers."""
    for chunk in chunks:
        if isinstance(chunk, bytes) and len(chunk) <= CHUNK_BYTES:
            yield chunk
        elif (view := memoryview(chunk)).nbytes:
            flat = view.cast("B")
            for begin in range(0, len(flat), CHUNK_BYTES):
                yield bytes(flat[begin : begin + CHUNK_BYTES])
