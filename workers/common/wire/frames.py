"""Length-prefixed message framing on the socket between a rank and its host."""

import socket
import struct

from workers.common.errors import WireError
from workers.common.wire.protocol import MAX_FRAME, decode
from workers.common.wire.reports import FromRank, RankReport, Record

LENGTH = struct.Struct("!I")


def send_frame(sock: socket.socket, data: bytes) -> None:
    """Send one whole frame."""
    sock.sendall(LENGTH.pack(len(data)) + data)


def read_frame(sock: socket.socket) -> bytes | None:
    """Read one frame; None at the end of the stream. Raise WireError if it is too large."""
    head = _read(sock, LENGTH.size)
    if head is None:
        return None
    (size,) = LENGTH.unpack(head)
    if size > MAX_FRAME:
        raise WireError(f"a frame of {size} bytes exceeds the limit of {MAX_FRAME}")
    return _read(sock, size)


def _read(sock: socket.socket, size: int) -> bytes | None:
    data = bytearray()
    while len(data) < size:
        try:
            piece = sock.recv(min(size - len(data), 1 << 20))
        except ConnectionError:
            return None
        if not piece:
            return None
        data += piece
    return bytes(data)


def unpack(frame: bytes) -> FromRank:
    """Decode what a rank sent: a report, or records. Raise WireError if it is neither."""
    if frame[:1] == b"R":
        return decode(RankReport, frame[1:])
    if frame[:1] == b"B":
        return decode(tuple[Record, ...], frame[1:])
    raise WireError(f"a rank sent a frame of unknown kind {frame[:1]!r}")
