"""Shared memory for zero-copy communication between ranks on one node.

Segments come from memfd_create, so they have no file name and cannot leak after a crash. Only the owner writes. A peer
maps a segment read-only through /proc/PID/fd and verifies it with a nonce from the authenticated handshake. A loan is a
handle to a buffer within a segment, valid for one generation.
"""

import errno
import fcntl
import hashlib
import logging
import mmap
import os
import secrets
import struct
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from workers.errors import WireError
from workers.numerics.flat_buffer import Floats

PAGE = 4096
"""Size of a segment's header. Buffers start after it."""
SEGMENT_HEADER = struct.Struct("!16sQ")
"""Segment header: the owner's nonce and the segment's serial number."""
TERM = struct.Struct("=Q")
"""The generation in which loans are valid."""
TERM_AT = 64
LOCATOR = struct.Struct("!16sII16s")
"""Shared-memory locator: node, process id, file descriptor, nonce."""
LOAN = struct.Struct("!IIQQ")
"""Buffer handle: the segment's file descriptor and serial number, offset, size."""
F_ADD_SEALS = 1033
SEALS = 0x1 | 0x2 | 0x4
"""No more seals, no shrinking (which would kill a reader), no growing."""
ONE_WRITER = 0x10
"""No other mapping may write; since Linux 5.1."""
NO_LOCATOR = bytes(LOCATOR.size)


def node_id() -> bytes:
    """Return 16 bytes that are equal for processes that see each other in /proc."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return hashlib.sha256(f"{boot} {os.stat('/proc/self/ns/pid').st_ino}".encode()).digest()[:16]


@dataclass(frozen=True, slots=True)
class _Segment:
    """One memfd."""

    number: int
    """Its file descriptor."""
    serial: int
    map: mmap.mmap
    address: int
    """Where its mapping begins in this process."""
    size: int


class SharedMemory:
    """Allocator of buffers that peers on the same node can read without a copy."""

    def __init__(self) -> None:
        self._nonce = secrets.token_bytes(16)
        self._pieces: list[_Segment] = []
        self._head = self._piece(0)

    @property
    def place(self) -> bytes:
        """The locator that peers use to map this memory."""
        return LOCATOR.pack(node_id(), os.getpid(), self._head.number, self._nonce)

    def floats(self, size: int) -> Floats:
        """Allocate a zeroed, 64-byte-aligned vector of `size` floats."""
        piece = self._piece(size * 4)
        return np.frombuffer(piece.map, dtype=np.float32, count=size, offset=PAGE)

    def set_generation(self, generation: int) -> None:
        """Mark buffer handles as valid in `generation`. 0 invalidates them.

        Peers check the mark after reading, so a stalled rank detects that it may have read another step's data.
        """
        TERM.pack_into(self._head.map, TERM_AT, generation)

    def loan(self, view: memoryview) -> bytes | None:
        """Return a handle for `view`, or None if it is not in shared memory."""
        address = int(np.frombuffer(view, np.uint8).__array_interface__["data"][0])
        for piece in self._pieces:
            offset = address - piece.address
            if offset >= 0 and offset + len(view) <= piece.size:
                return LOAN.pack(piece.number, piece.serial, offset, len(view))
        return None

    def close(self) -> None:
        """Release the memory once no vector uses it; peers that mapped it can still read it."""
        for piece in self._pieces:
            os.close(piece.number)
        self._pieces = []

    def _piece(self, size: int) -> _Segment:
        serial = len(self._pieces)
        number = os.memfd_create(f"muster-{serial}", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        os.ftruncate(number, PAGE + size)
        mapped = mmap.mmap(number, PAGE + size)
        _seal(number)
        SEGMENT_HEADER.pack_into(mapped, 0, self._nonce, serial)
        address = int(np.frombuffer(mapped, np.uint8).__array_interface__["data"][0])
        piece = _Segment(number, serial, mapped, address, PAGE + size)
        self._pieces.append(piece)
        return piece


def _seal(number: int) -> None:
    """Seal a segment against resizing and, if the kernel supports it, other writers.

    On older kernels, write access is still limited to the same user.
    """
    try:
        fcntl.fcntl(number, F_ADD_SEALS, SEALS | ONE_WRITER)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        fcntl.fcntl(number, F_ADD_SEALS, SEALS)


def open_memory() -> SharedMemory | None:
    """Return a shared-memory allocator, or None if unsupported. Ranks then fall back to TCP."""
    try:
        return SharedMemory()
    except (OSError, AttributeError) as error:  # Python has no memfd_create where its C library had none
        logging.getLogger("muster").info("shared memory is unavailable on this node; falling back to TCP: %s", error)
        return None


class PeerMemory:
    """A peer's memory, mapped for one generation."""

    def __init__(self, place: bytes) -> None:
        """Map the peer's first segment. Raise OSError or WireError if it is inaccessible."""
        node, self._process, number, self._nonce = LOCATOR.unpack(place)
        if node != node_id():
            raise WireError("the peer is on another node")
        self._pieces: dict[int, mmap.mmap] = {}
        self._head = self._map(number, 0)

    def view(self, loan: bytes) -> memoryview:
        """Return a read-only view for a buffer handle. Raise OSError or WireError if it is invalid."""
        number, serial, offset, size = LOAN.unpack(loan)
        mapped = self._pieces.get(serial) or self._map(number, serial)
        if offset < PAGE or offset + size > len(mapped):
            raise WireError(f"a shared-memory range of {size} bytes at {offset} exceeds the segment size {len(mapped)}")
        return memoryview(mapped)[offset : offset + size]

    def is_valid(self, generation: int) -> bool:
        """Return whether the peer's buffers, and thus all reads so far, are still valid in `generation`."""
        return bool(TERM.unpack_from(self._head, TERM_AT)[0] == generation)

    def _map(self, number: int, serial: int) -> mmap.mmap:
        opened = os.open(f"/proc/{self._process}/fd/{number}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            mapped = mmap.mmap(opened, 0, prot=mmap.PROT_READ)
        finally:
            os.close(opened)
        if SEGMENT_HEADER.unpack_from(mapped, 0) != (self._nonce, serial):
            raise WireError("the file descriptor was reused for another file")
        self._pieces[serial] = mapped
        return mapped


def map_peer_memory(place: bytes) -> PeerMemory | None:
    """Map a peer's shared memory. Return None if it is inaccessible, for example on another node."""
    try:
        return PeerMemory(place)
    except (OSError, ValueError, WireError):
        return None
