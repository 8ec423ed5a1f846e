"""A corpus of 10^12 tokens whose bytes are computed on request, and a read-only S3 server for it.

Each token is a hash of its source and its position, so a sample from a wrong place is noticed.
"""

import hashlib
import struct
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import numpy as np
from numpy.typing import NDArray

from workers.tokens.manifest import Manifest, Part

BUCKET = "corpus"
END_TOKEN = 0
DOCUMENT_TOKENS = 1000
PAGE_KEYS = 1000
MODIFIED = "Thu, 01 Jan 2026 00:00:00 GMT"
Integers = NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Source:
    """Files of equal size. The `layout` is "megatron", "manifest" as from `muster tokenize`, or "npy"."""

    layout: str
    files: int
    file_tokens: int
    dtype: str
    vocab_size: int

    @property
    def tokens(self) -> int:
        """The number of tokens in all files."""
        return self.files * self.file_tokens

    def compute_tokens(self, positions: Integers) -> Integers:
        """Return the tokens at these positions of the concatenated files."""
        mixed = (positions + self.files).astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
        values = 1 + (mixed >> np.uint64(33)).astype(np.int64) % (self.vocab_size - 1)
        return np.where(positions % DOCUMENT_TOKENS == DOCUMENT_TOKENS - 1, END_TOKEN, values)

    def compute_sample(self, row: int, length: int) -> tuple[Integers, Integers, Integers]:
        """Return the ids, positions and labels that a sample must have."""
        places = np.arange(row * length, (row + 1) * length + 1)
        tokens = self.compute_tokens(places)
        return tokens[:-1], np.minimum(places[:-1] % DOCUMENT_TOKENS, np.arange(length)), tokens[1:]


SOURCES = {
    "web": Source("megatron", 500, 1_200_000_000, "<i4", 151_936),
    "code": Source("manifest", 1000, 300_000_000, "<i4", 151_936),
    "books": Source("npy", 400, 250_000_000, "<u2", 65_000),
}


@dataclass(frozen=True, slots=True)
class Section:
    """An array in a file, whose elements are a function of their indices."""

    dtype: str
    count: int
    compute: Callable[[Integers], Any]

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self.count * np.dtype(self.dtype).itemsize

    def read(self, start: int, stop: int) -> bytes:
        """Return a byte range within the section."""
        width = np.dtype(self.dtype).itemsize
        indices = np.arange(start // width, -(-stop // width))
        values = np.broadcast_to(self.compute(indices), indices.shape).astype(self.dtype)
        return values.tobytes()[start % width :][: stop - start]


def _hold(content: bytes) -> Section:
    return Section("u1", len(content), np.frombuffer(content, np.uint8).__getitem__)


def _generate_index(source: Source) -> list[Section]:
    count = source.file_tokens // DOCUMENT_TOKENS
    document_bytes = DOCUMENT_TOKENS * np.dtype(source.dtype).itemsize
    return [
        _hold(struct.pack("<9sQBQQ", b"MMIDIDX", 1, {"<i4": 4, "<u2": 8}[source.dtype], count, count + 1)),
        Section("<i4", count, lambda _: DOCUMENT_TOKENS),
        Section("<i8", count, lambda indices: indices * document_bytes),
        Section("<i8", count + 1, lambda indices: indices),
    ]


def _generate_manifest(source: Source, stems: Sequence[str]) -> Section:
    """Return a manifest whose checksums are placeholders: a job computes one only if a file's version changes."""
    documents = source.file_tokens // DOCUMENT_TOKENS
    checksums = {stem: hashlib.sha256(stem.encode()).hexdigest() for stem in stems}  # equal ones would mean copies
    parts = tuple(Part(stem, source.file_tokens, documents, each, each) for stem, each in checksums.items())
    fields: dict[str, Any] = {"vocab_size": source.vocab_size, "end_token": END_TOKEN, "parts": parts}
    return _hold(Manifest(dtype="int32", tokenizer="generated", tokenizer_digest="", **fields).encode())


def _generate_files(source: Source) -> Iterator[tuple[str, list[Section]]]:
    def compute(first: int, indices: Integers) -> Integers:
        return source.compute_tokens(first + indices)

    header = BytesIO()
    fields = {"descr": source.dtype, "fortran_order": False, "shape": (source.file_tokens,)}
    np.lib.format.write_array_header_1_0(header, fields)  # type: ignore[no-untyped-call]
    stems = [f"part-{number:05}" for number in range(source.files)]
    for number, stem in enumerate(stems):
        data = Section(source.dtype, source.file_tokens, partial(compute, number * source.file_tokens))
        if source.layout == "npy":
            yield f"{stem}.npy", [_hold(header.getvalue()), data]
        else:
            yield f"{stem}.bin", [data]
            yield f"{stem}.idx", _generate_index(source)
    if source.layout == "manifest":
        yield "manifest.json", [_generate_manifest(source, stems)]


class CorpusServer(ThreadingHTTPServer):
    """Answers both versions of ListObjects, and ranged GetObject requests. It checks no signatures."""

    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files = {
            f"{name}/{key}": each for name, source in SOURCES.items() for key, each in _generate_files(source)
        }
        self.keys = sorted(self.files)
        self.sent: list[int] = []
        """The size of each response's body."""

    @property
    def variables(self) -> dict[str, str]:
        """The environment of a job that reads the corpus."""
        keys = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
        return keys | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}"}

    def measure_file(self, key: str) -> int:
        """Return a file's size in bytes."""
        return sum(section.size for section in self.files[key])

    def read_range(self, key: str, start: int, stop: int) -> bytes:
        """Return a byte range of a file."""
        data = b""
        for section in self.files[key]:
            if max(start, 0) < min(stop, section.size):
                data += section.read(max(start, 0), min(stop, section.size))
            start -= section.size
            stop -= section.size
        return data

    def list_page(self, prefix: str, after: str) -> bytes:
        """Return one page of a listing, in XML."""
        first = max(bisect_left(self.keys, prefix), bisect_right(self.keys, after))
        keys = [key for key in self.keys[first : first + PAGE_KEYS] if key.startswith(prefix)]
        entries = "".join(
            f"<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified><ETag>{_tag(key)}</ETag>"
            f"<Size>{self.measure_file(key)}</Size><StorageClass>STANDARD</StorageClass></Contents>"
            for key in keys
        )
        more = f"<NextContinuationToken>{keys[-1]}</NextContinuationToken>" if len(keys) == PAGE_KEYS else ""
        truncation = f"<IsTruncated>{str(bool(more)).lower()}</IsTruncated>"
        return f"<ListBucketResult>{entries}{truncation}{more}</ListBucketResult>".encode()


def _tag(key: str) -> str:
    return f'"{hashlib.sha256(key.encode()).hexdigest()[:32]}"'


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    server: CorpusServer

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client has exited
            super().handle()

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        key = unquote(url.path).removeprefix(f"/{BUCKET}/")
        if "list-type" in query or "marker" in query:
            after = query.get("continuation-token", query.get("marker", ""))
            self._respond(200, self.server.list_page(query.get("prefix", ""), after), {})
        elif key not in self.server.files or self.headers.get("If-Match") != _tag(key) or "Range" not in self.headers:
            self._respond(400, b"<Error><Code>InvalidRequest</Code></Error>", {})
        else:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            span = f"bytes {first}-{last}/{self.server.measure_file(key)}"
            headers = {"Content-Range": span, "ETag": _tag(key), "Last-Modified": MODIFIED}
            self._respond(206, self.server.read_range(key, first, last + 1), headers)

    def _respond(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.server.sent.append(len(body))
        self.send_response_only(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def serve_corpus() -> Iterator[CorpusServer]:
    """Run the server in a thread."""
    with CorpusServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
