"""The communicator that moves tensors through host memory, in rounds of bounded size.

In each round, two peers exchange one message. Within a node, the sender copies a chunk into shared memory, from which
the receiver copies it while it is in the cache. A sender alternates between two buffers: a peer's message of the next
round shows that it has read the earlier one. A last, empty round acknowledges the last chunk.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

import numpy as np

from workers.collectives.buffers import as_bytes
from workers.collectives.group import Group, Outgoing
from workers.collectives.transport import Parts
from workers.compute.device.arrays import DeviceArray, Value, download_all, to_host, upload
from workers.compute.device.interface import get_target
from workers.compute.transport.sums import view_range
from workers.numerics.flat_buffer import Bytes, aligned_zeros
from workers.numerics.state import Array

CHUNK_BYTES = 1 << 21
ALIGNMENT = 64


@dataclass(frozen=True, slots=True)
class ByteRange:
    """The bytes [begin, end) of a value, and their offset in a chunk."""

    value: Value
    begin: int
    end: int
    offset: int

    def cut(self, buffer: Bytes) -> Bytes:
        """Return its place in a chunk's buffer."""
        return buffer[self.offset : self.offset + self.end - self.begin]

    def view_host(self) -> memoryview:
        """Return its bytes, if the value is in host memory."""
        assert not isinstance(self.value, DeviceArray)
        return as_bytes(self.value)[self.begin : self.end]

    def view_device(self) -> DeviceArray:
        """Return its elements, if the value is in device memory."""
        assert isinstance(self.value, DeviceArray)
        if self.is_whole:
            return self.value
        itemsize = self.value.dtype.itemsize
        return view_range(self.value, self.begin // itemsize, self.end // itemsize)

    @property
    def is_whole(self) -> bool:
        """Whether it has all bytes of the value."""
        return self.end - self.begin == self.value.nbytes

    @property
    def needs_whole_copy(self) -> bool:
        """Whether it is a part of a tensor on a device that has no views."""
        return isinstance(self.value, DeviceArray) and not self.is_whole and get_target() != "Ascend"


Chunk = Sequence[ByteRange]


class HostCommunicator:
    """See Communicator. An exchange is complete when `start` returns, and uses the generation's connections."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._buffers: dict[tuple[str, int, int], Bytes] = {}
        self._whole: dict[tuple[str, int], Array] = {}
        """Only Ascend has reliable views. Elsewhere, each direction and peer stages the tensor that is in progress."""

    def start(self, sends: Parts, receives: Parts, max_arrays: int = 0) -> "HostCommunicator":
        """Send and receive in rounds of chunks. The exchange is complete when this returns."""
        # Peers that get the same values share one copy of each chunk.
        streams: dict[tuple[int, ...], list[int]] = {}
        for peer, items in sends.items():
            streams.setdefault(tuple(map(id, items)), []).append(peer)
        outgoing = [(peers, list(_split_chunks(sends[peers[0]]))) for peers in streams.values()]
        incoming = {peer: list(_split_chunks(items)) for peer, items in receives.items()}
        counts = {peer: len(chunks) for peer, chunks in incoming.items()}
        counts |= {peer: max(len(chunks), counts.get(peer, 0)) for peers, chunks in outgoing for peer in peers}
        for turn in range(max(counts.values(), default=0) + 1):
            messages = {peer: Outgoing(b"") for peer, count in counts.items() if count and turn <= count}
            for number, (peers, chunks) in enumerate(outgoing):
                if turn < len(chunks):
                    messages |= dict.fromkeys(peers, self._stage(chunks[turn], peers, ("send", number, turn % 2)))
            self._run_round(messages, {peer: chunks[turn] for peer, chunks in incoming.items() if turn < len(chunks)})
        self._whole.clear()
        return self

    def wait(self) -> None:
        """Return at once, because `start` has completed the exchange."""

    def queueing_waits(self) -> AbstractContextManager[None]:
        """Return a context that does nothing, because the host always waits for its own transfers."""
        return nullcontext()

    def _stage(self, chunk: Chunk, peers: Sequence[int], key: tuple[str, int, int]) -> Outgoing:
        """Return a chunk's message. Host memory goes to other nodes without a copy."""
        is_shared = any(peer in self._group.near for peer in peers)
        views = []
        downloads = []
        for piece in chunk:
            if piece.needs_whole_copy:
                if piece.begin == 0:
                    self._whole[key[:2]] = to_host(piece.value)
                piece = replace(piece, value=self._whole[key[:2]])  # noqa: PLW2901
            if isinstance(piece.value, DeviceArray):
                place = piece.cut(self._get_buffer(key))
                source = piece.value if piece.is_whole else piece.view_device().copy()
                downloads.append((source.tensor, place.view(source.dtype).reshape(source.shape)))
                views.append(place.data)
            elif is_shared:
                place = piece.cut(self._get_buffer(key))
                place.data[:] = piece.view_host()
                views.append(place.data)
            else:
                views.append(piece.view_host())
        if downloads:
            download_all(downloads)
        return Outgoing(b"", views)

    def _run_round(self, messages: dict[int, Outgoing], chunks: dict[int, Chunk]) -> None:
        places = {peer: [self._find_place(peer, piece) for piece in chunks.get(peer, ())] for peer in messages}
        arrivals = self._group.exchange(messages, places)
        for peer, chunk in chunks.items():
            for piece, source, place in zip(chunk, arrivals[peer].buffers, places[peer], strict=True):
                if isinstance(piece.value, DeviceArray):
                    self._upload(peer, piece, source)
                elif source is not place:
                    place[:] = source
        if chunks:
            self._group.confirm()

    def _upload(self, peer: int, piece: ByteRange, source: memoryview) -> None:
        if not piece.needs_whole_copy:
            target = piece.view_device()
            values = np.frombuffer(source, np.uint8).view(target.dtype).reshape(target.shape)
            target[...] = values if piece.is_whole else upload(values)
            return
        key = "receive", peer
        if piece.begin == 0:
            self._whole[key] = np.empty(piece.value.shape, piece.value.dtype)
        as_bytes(self._whole[key])[piece.begin : piece.end] = source
        if piece.end == piece.value.nbytes:
            piece.value[...] = self._whole.pop(key)

    def _find_place(self, peer: int, piece: ByteRange) -> memoryview:
        if isinstance(piece.value, DeviceArray):
            return piece.cut(self._get_buffer(("receive", peer, 0))).data
        return piece.view_host()

    def _get_buffer(self, key: tuple[str, int, int]) -> Bytes:
        if key not in self._buffers:
            allocate = aligned_zeros if self._group.memory is None else self._group.memory.floats
            self._buffers[key] = allocate(CHUNK_BYTES // 4).view(np.uint8)
        return self._buffers[key]


def _split_chunks(values: Sequence[Value]) -> Iterator[Chunk]:
    """Pack values into chunks. That depends only on their sizes, and splits no element."""
    chunk: list[ByteRange] = []
    offset = 0
    for value in values:
        size = value.nbytes
        begin = 0
        while begin < size:
            end = min(size, begin + CHUNK_BYTES - offset)
            chunk.append(ByteRange(value, begin, end, offset))
            offset += end - begin + (begin - end) % ALIGNMENT
            begin = end
            if offset == CHUNK_BYTES:
                yield chunk
                chunk = []
                offset = 0
    if chunk:
        yield chunk
