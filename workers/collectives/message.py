"""Message framing and non-blocking socket I/O between two ranks.

A message consists of a fixed-size frame, a header, and either buffers or their shared-memory handles.
"""

import select
import socket
import struct
from collections.abc import Sequence

from workers.collectives.memory import LOAN, Borrowed
from workers.collectives.port import Arrival
from workers.errors import WireError
from workers.messages.reason import Reason

FRAME = struct.Struct("!4sIQIQB")
"""MAGIC, generation, sequence number, header size, payload size, flags."""
READS, LENT = 1, 2
"""READS: the sender can read the receiver's memory. LENT: the payload consists of shared-memory handles."""
MAGIC = b"MUST"
MAX_HEADER_BYTES = 16 << 20
MAX_VECTORS = 64


class Sending:
    """A send in progress."""

    __slots__ = ("_pieces",)
    interest = select.POLLOUT

    def __init__(self, pieces: list[memoryview | bytes]) -> None:
        self._pieces = pieces

    def advance(self, sock: socket.socket) -> bool:
        """Send without blocking and return whether the message is complete."""
        pieces = self._pieces
        while pieces:
            try:
                sent = sock.sendmsg(pieces[:MAX_VECTORS])
            except BlockingIOError:
                return False
            while pieces and sent >= len(pieces[0]):
                sent -= len(pieces.pop(0))
            if sent:
                pieces[0] = memoryview(pieces[0])[sent:]
        return True


class Receiving:
    """A receive in progress.

    `number` is the expected (generation, sequence number). `near` is the peer's shared memory, if mapped.
    """

    __slots__ = ("_buffers", "_frame", "_header", "_loans", "_near", "_number", "_pieces", "flags")
    interest = select.POLLIN

    def __init__(self, number: tuple[int, int], buffers: Sequence[memoryview], near: Borrowed | None) -> None:
        self._number, self._buffers, self._near = number, buffers, near
        self.flags = 0
        self._loans = self._header = bytearray()
        self._frame: bytearray | None = bytearray(FRAME.size)
        self._pieces: list[bytearray | memoryview] = [self._frame]

    def advance(self, sock: socket.socket) -> bool:
        """Receive without blocking and return whether the message is complete."""
        pieces = self._pieces
        while pieces:
            try:
                taken = sock.recvmsg_into(pieces[:MAX_VECTORS])[0]
            except BlockingIOError:
                return False
            if taken == 0:
                raise ConnectionResetError(Reason.of("closed_connection"))
            while pieces and taken >= len(pieces[0]):
                taken -= len(pieces.pop(0))
            if taken:
                pieces[0] = memoryview(pieces[0])[taken:]
            if not pieces and self._frame is not None:
                self._open(self._frame)
        return True

    def _open(self, frame: bytearray) -> None:
        """Validate the frame and queue receive buffers for the header and payload."""
        magic, generation, sequence, header, payload, self.flags = FRAME.unpack(frame)
        is_lent = self.flags & LENT
        expected = LOAN.size * len(self._buffers) if is_lent else sum(map(len, self._buffers))
        if magic != MAGIC or (generation, sequence) != self._number:
            wanted = "{1} of {0}".format(*self._number)
            raise WireError(f"message {sequence} of generation {generation}, not {wanted}")
        if header > MAX_HEADER_BYTES or payload != expected:
            raise WireError(f"sizes {header} + {payload} bytes, expected at most {MAX_HEADER_BYTES} + {expected}")
        self._frame = None
        if header:
            self._header = bytearray(header)
            self._pieces.append(self._header)
        if is_lent:
            self._loans = bytearray(payload)
            self._pieces.append(self._loans)
        elif payload:
            self._pieces += [buffer for buffer in self._buffers if len(buffer)]

    def arrival(self) -> Arrival:
        """Return the complete message. Raise OSError or WireError if its shared memory is unreadable."""
        header = bytes(self._header)
        if not self._loans:
            return Arrival(header, self._buffers)
        if self._near is None:
            raise WireError("loans of memory that cannot be read from here")
        loans = [bytes(self._loans[at : at + LOAN.size]) for at in range(0, len(self._loans), LOAN.size)]
        views = [self._near.view(loan) for loan in loans]
        if [len(view) for view in views] != [len(buffer) for buffer in self._buffers]:
            raise WireError(f"loans of {[len(view) for view in views]} bytes, not of what was agreed")
        return Arrival(header, views)
