"""Shared memory for zero-copy communication between ranks on one node.

Segments come from memfd_create, so they have no file name and cannot leak after a crash. Only the owner writes. A peer
maps a segment read-only through /proc/PID/fd and verifies it with a nonce from the authenticated handshake. A loan is a
handle to a buffer within a segment, valid for one generation. A segment is freed with its last array.

Buffers are reused across generations, so a slow reader could get another step's values. The owner therefore stores its
generation in the buffer, and a reader checks it *after* reading; a mismatch discards the step. ARM reorders memory
accesses, so a lock release and acquire serves as a barrier around the generation number. Emulation cannot test this.
Within a generation, the owner overwrites a buffer only after each reader's next message, so no acknowledgment is
needed.

The memfd's seals forbid shrinking and other writable mappings. Before Linux 5.1 there is no write seal, and only
same-user access protects the buffer. Ranks fall back to TCP without memfd or a shared /proc, and for buffers under 32
KB, where a page fault costs as much as the copy.

The alternatives are worse. POSIX shared memory leaks after SIGKILL, and containers limit it to 64 MB.
`process_vm_readv` copies and needs ptrace permission, and ring buffers copy twice. Passing descriptors over Unix
sockets needs another listener and handshake.
"""

import ctypes
import errno
import fcntl
import hashlib
import logging
import mmap
import os
import secrets
import struct
import threading
import weakref
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import numpy as np

from workers.common.errors import WireError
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
MAP_FIXED = 0x10
LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
LIBC.mmap.restype = ctypes.c_void_p
LIBC.madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


def node_id() -> bytes:
    """Return 16 bytes that are equal for processes that see each other in /proc."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return hashlib.sha256(f"{boot} {os.stat('/proc/self/ns/pid').st_ino}".encode()).digest()[:16]


def order_memory() -> None:
    """Keep this thread's earlier memory accesses before its later ones, as seen from other cores.

    Python has no fence. A release that is followed by an acquire is a full barrier on ARMv8 and on x86-64.
    """
    lock = threading.Lock()
    lock.acquire()
    lock.release()
    lock.acquire()


class _Segment:
    """The memfd behind an address range. It is closed when the range is unmapped."""

    def __init__(self, region: mmap.mmap, nonce: bytes, serials: Iterator[int]) -> None:
        self._nonce = nonce
        self._serials = serials
        self.address = _get_address(memoryview(region))
        self.size = len(region)
        self._attach(region)

    def renew(self, region: mmap.mmap) -> None:
        """Replace the memfd with an empty one. Its seals forbid freeing the pages in any other way."""
        self.close()
        self._attach(region)

    def _attach(self, region: mmap.mmap) -> None:
        self.serial = next(self._serials)
        self.number = os.memfd_create(f"muster-{self.serial}", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        self.close = weakref.finalize(region, os.close, self.number)
        os.ftruncate(self.number, self.size)
        access = mmap.PROT_READ | mmap.PROT_WRITE
        flags = mmap.MAP_SHARED | MAP_FIXED
        if LIBC.mmap(self.address, self.size, access, flags, self.number, 0) != self.address:
            raise _last_error()
        _seal(self.number)
        SEGMENT_HEADER.pack_into(region, 0, self._nonce, self.serial)


class _Region(mmap.mmap):
    """An address range that stays mapped while an array refers to it."""

    segment: _Segment


class SharedMemory:
    """Allocator of buffers that peers on the same node can read without a copy."""

    def __init__(self) -> None:
        self._nonce = secrets.token_bytes(16)
        self._serials = count()
        self._segments: list[_Segment] = []
        self._lock = threading.Lock()
        """The training and communication threads both allocate."""
        self._head = self._allocate(0)

    @property
    def place(self) -> bytes:
        """The locator that peers use to map this memory."""
        return LOCATOR.pack(node_id(), os.getpid(), self._head.segment.number, self._nonce)

    def floats(self, size: int) -> Floats:
        """Allocate a zeroed, 64-byte-aligned vector of `size` floats."""
        return np.frombuffer(self._allocate(size * 4), dtype=np.float32, count=size, offset=PAGE)

    def set_generation(self, generation: int) -> None:
        """Mark buffer handles as valid in `generation`. 0 invalidates them.

        Peers check the mark after reading, so a stalled rank detects that it may have read another step's data.
        """
        TERM.pack_into(self._head, TERM_AT, generation)
        order_memory()  # a peer that sees a later write to a buffer must see the mark too

    def loan(self, view: memoryview) -> bytes | None:
        """Return a handle for `view`, or None if it is not in shared memory."""
        address = _get_address(view)
        for segment in self._segments:
            offset = address - segment.address
            is_inside = 0 <= offset <= segment.size - len(view)
            if is_inside and segment.close.alive:
                return LOAN.pack(segment.number, segment.serial, offset, len(view))
        return None

    def close(self) -> None:
        """Release the memory once no vector uses it; peers that mapped it can still read it."""
        for segment in self._segments:
            segment.close()

    def _allocate(self, size: int) -> _Region:
        region = _Region(-1, PAGE + size, flags=mmap.MAP_PRIVATE)
        with self._lock:
            region.segment = _Segment(region, self._nonce, self._serials)
            self._segments = [*(segment for segment in self._segments if segment.close.alive), region.segment]
        return region


def discard_pages(buffer: Floats) -> None:
    """Return the pages of a whole shared or private buffer to the OS. Its views stay usable, but lose their values."""
    region = getattr(buffer.base, "obj", buffer.base)
    if isinstance(region, _Region):
        region.segment.renew(region)
        return
    skipped = -buffer.ctypes.data % mmap.PAGESIZE
    size = (buffer.nbytes - skipped) // mmap.PAGESIZE * mmap.PAGESIZE
    if size > 0 and LIBC.madvise(buffer.ctypes.data + skipped, size, mmap.MADV_DONTNEED):
        raise _last_error()


def _get_address(view: memoryview) -> int:
    return int(np.frombuffer(view, np.uint8).__array_interface__["data"][0])


def _last_error() -> OSError:
    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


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
        order_memory()  # ARM could otherwise load the mark before the data
        return bool(TERM.unpack_from(self._head, TERM_AT)[0] == generation)

    def release(self) -> None:
        """Drop the mappings of the peer's buffers, which would keep freed segments in memory."""
        self._pieces.clear()

    def _map(self, number: int, serial: int) -> mmap.mmap:
        # A peer that has left may have freed the segment and reused its descriptor, even for a pipe.
        opened = os.open(f"/proc/{self._process}/fd/{number}", os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            if os.pread(opened, SEGMENT_HEADER.size, 0) != SEGMENT_HEADER.pack(self._nonce, serial):
                raise WireError("the file descriptor was reused for another file")
            mapped = mmap.mmap(opened, 0, prot=mmap.PROT_READ)
        finally:
            os.close(opened)
        self._pieces[serial] = mapped
        return mapped


def map_peer_memory(place: bytes) -> PeerMemory | None:
    """Map a peer's shared memory. Return None if it is inaccessible, for example on another node."""
    try:
        return PeerMemory(place)
    except (OSError, ValueError, WireError):
        return None
