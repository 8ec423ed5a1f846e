"""Verification of an upload without a download, by comparing its ETag with the MD5 of the bytes that were sent.

Most S3 stores return an object's MD5, or for a multipart upload the MD5 of its parts' MD5s and their count. Any other
ETag, as with SSE-KMS, confirms nothing.
"""

import hashlib
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, wait

from workers.common.storage.interface import Chunk
from workers.common.storage.threads import DaemonExecutor

CONCURRENT_DIGESTS = 4
"""One core hashes only about 500 MB/s."""


class PartDigests:
    """The MD5 of each part of a stream, computed in the background."""

    def __init__(self, part_bytes: int) -> None:
        self._part_bytes = part_bytes
        self._digests: list[Future[bytes]] = []

    def observe(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks, and hash each part once it is complete."""
        part: list[Chunk] = []
        missing = self._part_bytes
        for chunk in chunks:
            rest = memoryview(chunk)
            while rest:
                part.append(rest[:missing])
                rest = rest[missing:]
                missing -= len(part[-1])
                if not missing:
                    self._submit(part)
                    part = []
                    missing = self._part_bytes
            yield chunk
        if part:
            self._submit(part)

    def _submit(self, part: list[Chunk]) -> None:
        if len(self._digests) >= CONCURRENT_DIGESTS:
            wait([self._digests[-CONCURRENT_DIGESTS]])
        self._digests.append(DaemonExecutor().submit(_compute_md5, part))

    def matches(self, etag: str) -> bool:
        """Return whether an ETag is that of the observed stream."""
        digests = [digest.result() for digest in self._digests]
        expected = {f"{_compute_md5(digests).hex()}-{len(digests)}"}
        if len(digests) == 1:
            expected.add(digests[0].hex())
        return etag.strip('"').lower() in expected


def _compute_md5(chunks: Iterable[Chunk]) -> bytes:
    total = hashlib.md5(usedforsecurity=False)
    for chunk in chunks:
        total.update(chunk)
    return total.digest()
