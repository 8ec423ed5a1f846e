"""Transfers between pipeline stages, with either transport.

With a direct transport, only headers and acknowledgements use TCP. The sender starts its exchange before it posts the
header, and the receiver starts its own when it reads the header, so both have the same order. A host waits only for an
exchange that both sides have started, and acknowledges all that it has read before it waits for the same neighbour
again. So a schedule that is free of deadlocks through the host is also free of them here.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, TypeAlias

import msgspec
import numpy as np

from workers.collectives.group import Outgoing
from workers.collectives.pipe import ACK, ArrayHeader, StageChannel, TransferId
from workers.collectives.transport import Exchange, Transport
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import decode, encode
from workers.compute.device.arrays import DeviceArray, Value, make_empty, to_host
from workers.numerics.flat_buffer import Floats, aligned_bytes, aligned_zeros
from workers.numerics.mesh import RankGroups
from workers.numerics.state import Array

ALIGNMENT = 64
LENGTH_BYTES = 8
DIRECT = "direct"
"""The `kind` of a header whose tensors move directly."""
DIRECT_ACK = msgspec.structs.replace(ACK, kind=DIRECT)
MAX_PREFETCHED = 2
"""The receives per neighbour that start before their pass needs them."""


@dataclass(frozen=True, slots=True)
class PackedTensors:
    """Tensors that nothing modifies, and an index that describes them."""

    index: bytes
    values: Sequence[Value]

    def join(self) -> Array:
        """Return the host's wire format: the values at `list_offsets`, the index, and its length."""
        *offsets, size = list_offsets(self.values)
        joined = aligned_bytes(size + len(self.index) + LENGTH_BYTES, np.zeros)
        joined[size:] = np.frombuffer(self.index + len(self.index).to_bytes(LENGTH_BYTES), np.uint8)
        for offset, value in zip(offsets, self.values, strict=True):
            np.ndarray(value.shape, value.dtype, joined, offset)[...] = to_host(value)
        return joined


Boundary: TypeAlias = Value | PackedTensors
"""The activations or gradients that cross a stage boundary. In graph mode they are one tensor."""


def list_offsets(values: Sequence[Value]) -> list[int]:
    """Return where each value begins in `PackedTensors.join`, and then where the index does."""
    return [*accumulate((math.ceil(value.nbytes / ALIGNMENT) * ALIGNMENT for value in values), initial=0)]


def read_index(joined: Array) -> bytes:
    """Return the index in the result of `PackedTensors.join`."""
    length = int.from_bytes(joined[-LENGTH_BYTES:].tobytes())
    return joined[-LENGTH_BYTES - length : -LENGTH_BYTES].tobytes()


def to_array(boundary: Boundary) -> Array:
    """Return a boundary in host memory. Its bytes do not depend on the transport that has delivered it."""
    return boundary.join() if isinstance(boundary, PackedTensors) else to_host(boundary)


class DirectHeader(ArrayHeader, frozen=True, array_like=True):
    """The header of a direct transfer. Its first fields decode as an ArrayHeader."""

    tensors: list[tuple[str, tuple[int, ...]]]
    """The type and the shape of each."""
    index: bytes | None
    """None for a single tensor."""


@dataclass(frozen=True, slots=True)
class DirectTransfer:
    """A boundary on its way."""

    what: TransferId
    index: bytes | None
    values: Sequence[Value]
    exchange: Exchange | None
    """None if there are no bytes."""

    def wait(self) -> None:
        """Block until the values have been delivered."""
        if self.exchange is not None:
            self.exchange.wait()


class Pipe(StageChannel):
    """A rank's connection to the adjacent stages. See StageChannel for the arguments."""

    def __init__(self, zeros: Callable[[int], Floats] = aligned_zeros, kind: Any = np.float32) -> None:
        super().__init__(zeros, kind)
        self._transport: Transport | None = None
        self._sending: defaultdict[int, deque[DirectTransfer]] = defaultdict(deque)
        self._arriving: defaultdict[int, deque[DirectTransfer]] = defaultdict(deque)
        """The unacknowledged direct transfers, by neighbour."""

    def attach(self, transport: Transport, groups: RankGroups, page: ActivityPage) -> None:
        """Attach to a generation."""
        self.enter(transport.group, groups.before, groups.after, page)
        self._transport = transport
        self._sending.clear()
        self._arriving.clear()

    def send(self, rank: int, what: TransferId, boundary: Boundary) -> None:
        """See StageChannel.send. An array in host memory always takes the host path."""
        if isinstance(boundary, DeviceArray) and boundary.dtype == np.float32:
            boundary = boundary.astype(self._kind, copy=False)  # on the device, so that both transports round alike
        if isinstance(boundary, np.ndarray) or self._transport is None or not self._transport.is_direct:
            super().send(rank, what, to_array(boundary))
            return
        self._wait_for_capacity(rank)
        index, values = (boundary.index, boundary.values) if isinstance(boundary, PackedTensors) else (None, [boundary])
        # The device reads the tensors after this call returns. `_sending` keeps them alive until the acknowledgement,
        # so that their memory is not reused.
        self._sending[rank].append(DirectTransfer(what, index, values, self._start(rank, values, is_sender=True)))
        header = DirectHeader(what, DIRECT, (), [(value.dtype.name, value.shape) for value in values], index)
        self._entered.post(rank, Outgoing(encode(header)))

    def receive(self, rank: int, what: TransferId) -> Any:
        """Wait for a Boundary from a neighbour, and start to receive the next ones that it has announced."""
        arriving = self._arriving[rank]
        # A direct transfer arrives in two phases. Reading its header starts it and adds it to `_arriving`. Then
        # `_complete_receive` waits for the data and moves it to `_received`, where a host transfer goes at once.
        while not self._received[what] and all(each.what != what for each in arriving):
            self._receive_next(rank)
        # An exchange starts after the device's work so far, so only an earlier start overlaps with the coming pass.
        # A neighbour that waits for an acknowledgement cannot have sent a message of the next collective.
        while 0 < len(arriving) <= MAX_PREFETCHED and self._has_message(rank):
            super()._receive_next(rank)
        while not self._received[what]:
            self._complete_receive(rank)
        return self._received[what].popleft()

    def drain(self) -> None:
        """Wait until all sends, including those between devices, are acknowledged."""
        for rank, transfers in self._sending.items():
            while transfers:
                self._receive_next(rank)
        super().drain()

    def _count_unread(self, rank: int) -> int:
        return super()._count_unread(rank) + len(self._sending[rank])

    def _receive_next(self, rank: int) -> None:
        # Acknowledge before blocking. The neighbour may send nothing more until it has these acknowledgements, in
        # `drain` or at MAX_UNREAD, and both ranks would then wait forever.
        while self._arriving[rank]:
            self._complete_receive(rank)
        super()._receive_next(rank)

    def _handle(self, rank: int, message: bytes) -> None:
        header = decode(ArrayHeader, message)
        if header == DIRECT_ACK:
            # Acknowledgements come in the order of the sends, and prove that the receiver has started its side.
            self._sending[rank].popleft().wait()
        elif header.kind == DIRECT:
            contents = decode(DirectHeader, message)
            values = [make_empty(shape, dtype) for dtype, shape in contents.tensors]
            exchange = self._start(rank, values, is_sender=False)
            self._arriving[rank].append(DirectTransfer(header.what, contents.index, values, exchange))
        else:
            super()._handle(rank, message)

    def _start(self, peer: int, values: Sequence[Value], *, is_sender: bool) -> Exchange | None:
        assert self._transport is not None, "the channel is attached to a generation"
        parts = {peer: [value for value in values if value.size]}
        if not parts[peer]:
            return None
        own = self._entered.rank
        # Each direction has its own communicator, named (sender, receiver). Two neighbours may send at the same time,
        # and would start these exchanges in opposite orders on a shared one.
        if is_sender:
            return self._transport.get_communicator((own, peer)).start(parts, {})
        return self._transport.get_communicator((peer, own)).start({}, parts)

    def _complete_receive(self, rank: int) -> None:
        """Wait for the oldest direct transfer from a neighbour, and acknowledge it."""
        transfer = self._arriving[rank].popleft()
        began = time.perf_counter()
        with self._blaming_neighbour():
            transfer.wait()
        self.waited += time.perf_counter() - began
        self._entered.post(rank, Outgoing(encode(DIRECT_ACK)))
        if transfer.index is not None:
            self._received[transfer.what].append(PackedTensors(transfer.index, transfer.values))
            return
        [value] = transfer.values
        self._received[transfer.what].append(value.astype(np.float32) if self._is_compressed(value.dtype) else value)
