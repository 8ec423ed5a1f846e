"""Point-to-point transfer of activations and gradients between pipeline stages.

Sends are asynchronous: they use shared memory within a node and a background thread between nodes.
"""

import math
import select
import time
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import msgspec
import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.protocol import decode, encode
from workers.numerics.flat_buffer import Floats, aligned_empty, aligned_zeros
from workers.numerics.state import Array

TransferId = tuple[str, int, int]
"""Identifies a transfer: "input", "gradient" (of the output) or its "divisor", the stage, and the micro-batch."""


class ArrayHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header sent before an array."""

    what: TransferId
    kind: str
    """The dtype. Empty for an acknowledgement of the oldest unread array."""
    shape: tuple[int, ...]


ACK = ArrayHeader(("", 0, 0), "", ())
MAX_UNREAD = 16
"""Maximum unacknowledged arrays per neighbour. Bounds memory use when the neighbour is slower."""


class StageChannel:
    """A rank's channel to the adjacent pipeline stages.

    `zeros` allocates shared memory. `kind` is the dtype in which float32 arrays are sent.
    """

    def __init__(self, zeros: Callable[[int], Floats] = aligned_zeros, kind: Any = np.float32) -> None:
        self._zeros = zeros
        self._kind = kind
        self.before = -1
        self.after = -1
        """The ranks of the previous and next stages, or -1."""
        self._group: Group | None = None
        self._page: ActivityPage | None = None
        self._free: list[Floats] = []
        self._unread: defaultdict[int, deque[Floats]] = defaultdict(deque)
        """Send buffers by neighbour, which must not change until acknowledged."""
        self._received: defaultdict[TransferId, deque[Any]] = defaultdict(deque)
        """Received arrays that have not been requested yet."""
        self.waited = 0.0
        """The seconds that this rank has waited for its neighbours."""

    @property
    def is_open(self) -> bool:
        """Whether the channel is attached to a process group."""
        return self._group is not None

    def enter(self, group: Group, before: int, after: int, page: ActivityPage) -> None:
        """Attach to a generation's process group."""
        self._group = group
        self._page = page
        self.before = before
        self.after = after
        self._free += [buffer for given in self._unread.values() for buffer in given]
        self._unread.clear()
        self._received.clear()

    def send(self, rank: int, what: TransferId, array: Array) -> None:
        """Send an array to a neighbour. Blocks only if MAX_UNREAD arrays are unacknowledged."""
        self._wait_for_capacity(rank)
        if array.dtype == np.float32:
            array = array.astype(self._kind, copy=False)
        buffer = self._get_buffer(array.nbytes)
        place = as_bytes(buffer)[: array.nbytes]
        np.frombuffer(place, array.dtype)[:] = array.reshape(-1)
        self._entered.post(rank, Outgoing(encode(ArrayHeader(what, array.dtype.name, array.shape))))
        self._entered.post(rank, Outgoing(b"", [place]))
        self._unread[rank].append(buffer)

    def receive(self, rank: int, what: TransferId) -> Array:
        """Wait for an array from a neighbour."""
        while not self._received[what]:
            self._receive_next(rank)
        array: Array = self._received[what].popleft()
        return array

    def drain(self) -> None:
        """Wait until all sends are acknowledged."""
        for rank, given in self._unread.items():
            while given:
                self._receive_next(rank)

    @property
    def _entered(self) -> Group:
        assert self._group is not None, "the channel is attached to a process group"
        return self._group

    def _count_unread(self, rank: int) -> int:
        return len(self._unread[rank])

    def _wait_for_capacity(self, rank: int) -> None:
        while self._count_unread(rank) >= MAX_UNREAD:
            self._receive_next(rank)

    def _has_message(self, rank: int) -> bool:
        ready = select.poll()
        ready.register(self._entered.links[rank], select.POLLIN)
        return bool(ready.poll(0))

    def _blaming_neighbour(self) -> AbstractContextManager[object]:
        """Tell hang detection that this rank waits for a peer."""
        assert self._page is not None, "the channel is attached to a process group"
        return self._page.within(Activity.SEND)

    def _receive_next(self, rank: int) -> None:
        """Wait for the next message from a neighbour."""
        with self._blaming_neighbour():
            began = time.perf_counter()
            message = self._entered.exchange({}, {rank: ()})[rank].header
            self.waited += time.perf_counter() - began
            self._handle(rank, message)

    def _handle(self, rank: int, message: bytes) -> None:
        header = decode(ArrayHeader, message)
        if header == ACK:
            self._free.append(self._unread[rank].popleft())
            return
        group = self._entered
        array = aligned_empty(header.shape, header.kind)
        places = [as_bytes(array)]
        copy_received(group.exchange({}, {rank: places})[rank], places)
        group.confirm()
        group.post(rank, Outgoing(encode(ACK)))
        if self._is_compressed(array.dtype):
            compressed = array
            array = aligned_empty(header.shape, np.float32)
            array[...] = compressed
        self._received[header.what].append(array)

    def _is_compressed(self, dtype: np.dtype[Any]) -> bool:
        return bool(self._kind != np.float32 and dtype == self._kind)

    def _get_buffer(self, size: int) -> Floats:
        floats = math.ceil(size / 4)
        needed = 1 << (floats - 1).bit_length()  # rounded up to a power of two, which improves buffer reuse
        fitting = [index for index, buffer in enumerate(self._free) if len(buffer) >= needed]
        return self._free.pop(fitting[0]) if fitting else self._zeros(needed)
