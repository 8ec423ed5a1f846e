"""Access to the storage through a host's Unix socket, for ranks that have no permissions or keys of their own.

Each call is one connection. The client sends a request and its chunks, and the server answers with chunks and a reply.
An empty frame ends the chunks. The server is workers/host/gateway.py.
"""

import builtins
import os
import socket
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import msgspec

from workers.common import errors
from workers.common.messages.reason import Json, Reason
from workers.common.storage.interface import CHUNK_BYTES, Chunk, StoredObject
from workers.common.wire.frames import LENGTH

# The prefixes of a gateway's socket path, which tell whether its ranks behave as with an object store.
LOCAL = "gateway:"
REMOTE = "gateway-remote:"
MAX_PARSED_BYTES = 128 << 20
"""The limit for the objects that the service reads into memory, such as manifests."""
Size = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class GatewayRequest(msgspec.Struct, frozen=True):
    """A call of a Storage method."""

    method: str
    key: str
    source: str = ""
    offset: Size = 0
    size: Size = 0
    overwrite: bool = False


class Reply(msgspec.Struct, frozen=True):
    """A call's result, or else the text and class of its error."""

    value: Any
    error: str = ""
    parts: Json | None = None


def is_gateway(root: str) -> bool:
    """Return whether a storage root is a gateway's socket."""
    return root.startswith((LOCAL, REMOTE))


@contextmanager
def shorten_address(path: Path) -> Iterator[str]:
    """Yield an address for a socket whose path may exceed the limit of 107 bytes."""
    folder = os.open(path.parent, os.O_PATH)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


def send_chunks(sock: socket.socket, chunks: Iterable[Chunk]) -> None:
    """Send chunks of any size, without copying them, and then the end marker."""
    for view in (memoryview(chunk).cast("B") for chunk in chunks if len(chunk)):
        for begin in range(0, len(view), CHUNK_BYTES):
            part = view[begin : begin + CHUNK_BYTES]
            sock.sendall(LENGTH.pack(len(part)))
            sock.sendall(part)
    sock.sendall(LENGTH.pack(0))


def receive_chunks(sock: socket.socket) -> Iterator[bytes]:
    """Yield chunks up to the end marker. Raises ConnectionError without it, so that no partial object is stored."""
    while size := LENGTH.unpack(_receive(sock, LENGTH.size))[0]:
        if size > CHUNK_BYTES:
            raise ConnectionError(f"a chunk has {size} bytes")
        yield _receive(sock, size)


def _receive(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (piece := sock.recv(size - len(data), socket.MSG_WAITALL)):
            raise ConnectionError("the connection was closed")
        data += piece
    return data


class GatewayStorage:
    """A Storage behind a gateway. It keeps no connection, so threads and forked processes can share it."""

    def __init__(self, root: str) -> None:
        self.is_remote = root.startswith(REMOTE)
        self._path = Path(root.partition(":")[2])

    def _stream(self, request: GatewayRequest, chunks: Iterable[Chunk] = ()) -> Generator[bytes, None, Any]:
        try:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(None)  # a program may have set a default
                with shorten_address(self._path) as address:
                    sock.connect(address)
                send_chunks(sock, [msgspec.msgpack.encode(request)])
                send_chunks(sock, chunks)
                yield from receive_chunks(sock)
                reply = msgspec.msgpack.decode(b"".join(receive_chunks(sock)), type=Reply)
        except OSError as error:
            raise errors.StorageError(Reason.of("gateway_failed", key=request.key, why=error)) from error
        if reply.error:
            error_class = getattr(errors, reply.error, errors.StorageError)
            raise error_class(Reason(reply.value, reply.parts))
        return reply.value

    def _call(self, method: str, key: str, chunks: Iterable[Chunk] = (), **fields: Any) -> Any:
        """Return a call's result. That of `read` arrives in chunks."""
        stream = self._stream(GatewayRequest(method, key, **fields), chunks)
        received: list[bytes] = []
        try:
            while True:
                received.append(next(stream))
        except StopIteration as end:
            return b"".join(received) if received else end.value

    def put(self, key: str, data: bytes) -> bool:
        """See Storage.put."""
        return bool(self._call("put", key, [data]))

    def put_stream(self, key: str, chunks: Iterable[Chunk]) -> bool:
        """See Storage.put_stream."""
        return bool(self._call("put_stream", key, chunks))

    def replace(self, key: str, chunks: Iterable[Chunk]) -> None:
        """See Storage.replace."""
        self._call("replace", key, chunks)

    def upload(self, key: str, chunks: Iterable[Chunk], size: int, *, overwrite: bool) -> bool:
        """See Storage.upload."""
        return bool(self._call("upload", key, chunks, size=int(size), overwrite=overwrite))

    def copy(self, source: str, target: str) -> None:
        """Have the gateway copy the object, so that its bytes do not cross the socket."""
        self._call("copy", target, source=source)

    def read(self, key: str) -> bytes | None:
        """See Storage.read."""
        data = self._call("read", key)
        return None if data is None else bytes(data)

    def read_prefix(self, key: str, size: int) -> bytes | None:
        """See Storage.read_prefix. `size` is at most CHUNK_BYTES."""
        data = self._call("read_prefix", key, size=size)
        return None if data is None else bytes(data)

    def read_into(self, key: str, offset: int, buffer: memoryview) -> None:
        """Fill the buffer from the chunks of `read_stream`."""
        for chunk in self.read_stream(key, offset, len(buffer)):
            buffer[: len(chunk)] = chunk
            buffer = buffer[len(chunk) :]

    def read_stream(self, key: str, offset: int, size: int) -> Iterator[Chunk]:
        """Yield a byte range as it arrives, over a connection that stays open until the last chunk."""
        return self._stream(GatewayRequest("read_stream", key, offset=int(offset), size=int(size)))

    def size(self, key: str) -> int | None:
        """See Storage.size."""
        size = self._call("size", key)
        return None if size is None else int(size)

    def digest(self, key: str) -> tuple[int, str] | None:
        """See Storage.digest."""
        found = self._call("digest", key)
        return None if found is None else (found[0], found[1])

    def list(self, prefix: str) -> builtins.list[str]:
        """See Storage.list."""
        return [*self._call("list", prefix)]

    def delete(self, key: str) -> None:
        """See Storage.delete."""
        self._call("delete", key)

    def scan(self, prefix: str) -> Iterator[StoredObject]:
        """Return the objects below `prefix`, which the gateway sends in one reply."""
        return map(StoredObject._make, self._call("scan", prefix))

    def delete_tree(self, prefix: str) -> None:
        """See Storage.delete_tree."""
        self._call("delete_tree", prefix)

    def remove_staging(self, prefix: str) -> None:
        """See Storage.remove_staging."""
        self._call("sweep_staging", prefix)
