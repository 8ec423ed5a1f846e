"""Resumable data uploads of the SDK."""

import hashlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from workers.common.jobfolder.data_files import DataSource, open_sources, parse_data_field

from .connection import Connection, MusterError, NotReachable, is_transient

UploadProgress = Callable[[str, Literal["hashing", "uploading"], int, int], None]
"""Called with an upload's name, its phase, and the completed and total bytes."""
CHUNK_BYTES = 8 << 20
RETRY_DELAYS = (0.5, 1, 2, 4, 8, 15, 30, 60)
"""Seconds before each retry of a chunk."""
MIN_VERIFY_RATE = 20e6
"""Bytes per second. The response to the last chunk waits until the service has verified the whole upload."""


class Uploader(Connection):
    """A connection that can upload data."""

    def upload_data(
        self, data: Mapping[str, str | Path] | Sequence[str | Path], progress: UploadProgress | None = None
    ) -> dict[str, str]:
        """Upload files and folders, and return the value for a spec's `data`. Only missing bytes are sent."""
        paths, digests = parse_data_field(data, Path())
        return digests | self._upload_sources(open_sources(paths), progress)

    def _upload_sources(self, sources: Mapping[str, DataSource], progress: UploadProgress | None) -> dict[str, str]:
        report = progress or (lambda *_: None)
        return {name: self._upload_source(name, source, report) for name, source in sources.items()}

    def _upload_source(self, name: str, source: DataSource, progress: UploadProgress) -> str:
        hasher = hashlib.sha256()
        size = 0
        for _, chunk in _read_chunks(source, 0):
            hasher.update(chunk)
            size += len(chunk)
            progress(name, "hashing", min(size, source.size), source.size)
        path = f"/v1/data/{hasher.hexdigest()}"
        status = self._call("GET", path)
        while not status["is_complete"]:
            for offset, chunk in _read_chunks(source, min(status["received"], size)):
                if len(chunk) != min(CHUNK_BYTES, size - offset):
                    raise ValueError(f"{source.path} changed during the upload; submit again when it is complete")
                progress(name, "uploading", offset, size)
                status = self._send_chunk(path, size, offset, chunk)
                if status["is_complete"] or status["received"] != offset + len(chunk):
                    break  # done, or another client is sending the same data
        progress(name, "uploading", size, size)
        return hasher.hexdigest()

    def _send_chunk(self, path: str, size: int, offset: int, chunk: bytes) -> Any:
        query = {"size": size, "offset": offset}
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(len(chunk))}
        is_last = offset + len(chunk) == size
        timeout = 120 + (size / MIN_VERIFY_RATE if is_last else 0)
        delays = iter(RETRY_DELAYS)
        while True:
            try:
                # httpx keeps a request in a reference cycle, and with it a body that is given as bytes.
                return self._call("PUT", path, params=query, headers=headers, content=iter([chunk]), timeout=timeout)
            except (NotReachable, MusterError) as error:
                delay = next(delays, None)
                if delay is None or not is_transient(error):
                    raise
                time.sleep(delay)


def _read_chunks(source: DataSource, offset: int) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, chunk) from `offset` on. The last chunk is shorter than the others, and may be empty."""
    pending = bytearray()
    to_skip = offset
    for piece in source.read():
        pending += piece[to_skip:]
        to_skip = max(0, to_skip - len(piece))
        while len(pending) >= CHUNK_BYTES:
            yield offset, bytes(pending[:CHUNK_BYTES])
            del pending[:CHUNK_BYTES]
            offset += CHUNK_BYTES
    yield offset, bytes(pending)
