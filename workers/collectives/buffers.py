"""Conversion between arrays and message buffers, with bfloat16 gradient compression.

Rounded gradients are sent between nodes in 16 bits. Within a node, peers read them in place.
"""

from collections.abc import Callable, Collection, Container, Hashable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.collectives.group import Received
from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.rounding import pack_bf16, unpack_bf16


def as_bytes(array: NDArray[Any]) -> memoryview:
    """Return a zero-copy byte view of a contiguous array.

    NumPy's buffer protocol does not support extension dtypes such as bfloat16.
    """
    assert array.flags.c_contiguous, "reshaping would copy the array"
    return memoryview(array.reshape(-1).view(np.uint8).data)


def copy_received(arrival: Received, buffers: Sequence[memoryview]) -> None:
    """Copy a received message into `buffers`, unless it was received in place."""
    for source, target in zip(arrival.buffers, buffers, strict=True):
        if source is not target:
            np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


class NamedBuffers:
    """Buffers that are allocated on first use, and live for one generation."""

    def __init__(self, allocate: Callable[[int], Floats]) -> None:
        self._allocate = allocate
        self._kept: dict[Hashable, Floats] = {}

    def floats(self, name: Hashable, size: int) -> Floats:
        """Return the buffer with this name, without clearing it."""
        kept = self._kept.get(name)
        if kept is None or len(kept) < size:
            kept = self._allocate(size)
            self._kept[name] = kept
        return kept[:size]


class GradientCodec:
    """Compresses the rounded gradients at the start of a flat buffer for `far`, the peers on other nodes."""

    def __init__(self, layout: FlatLayout, far: Container[int]) -> None:
        self._far = far
        self._rounded_end = next((section.end for section in layout.sections if section.kind == "rounded"), 0)

    def sent(self, peer: int, flat: Floats, begin: int) -> memoryview:
        """Return the bytes to send for a slice that starts at offset `begin` of the flat buffer."""
        count = self._count_compressed(peer, flat, begin)
        if count == 0:
            return flat.view(np.uint8).data
        return as_bytes(np.concatenate((pack_bf16(flat[:count]), flat[count:].view(np.uint16))))

    def sent_to(self, peers: Collection[int], flat: Floats, begin: int) -> dict[int, memoryview]:
        """Return the bytes to send to each peer, compressing the slice at most once."""
        if begin >= self._rounded_end:
            return dict.fromkeys(peers, flat.view(np.uint8).data)
        example_peers = {peer in self._far: peer for peer in peers}
        payloads = {is_far: self.sent(peer, flat, begin) for is_far, peer in example_peers.items()}
        return {peer: payloads[peer in self._far] for peer in peers}

    def place(self, peer: int, flat: Floats, begin: int) -> memoryview:
        """Return the receive buffer for a slice. Compressed data fills the end of the slice's own memory."""
        return flat.view(np.uint8)[2 * self._count_compressed(peer, flat, begin) :].data

    def taken(self, peer: int, buffer: memoryview, flat: Floats, begin: int) -> Floats:
        """Return a received slice: decompressed in `flat`, or a view of `buffer` if it was not compressed."""
        count = self._count_compressed(peer, flat, begin)
        if count == 0:
            return np.frombuffer(buffer, np.float32)
        unpack_bf16(flat.view(np.uint16)[count : 2 * count], flat[:count])
        return flat

    def _count_compressed(self, peer: int, flat: Floats, begin: int) -> int:
        """Return the number of values in a slice that are sent as bfloat16."""
        return min(max(self._rounded_end - begin, 0), len(flat)) if peer in self._far else 0
