"""SHA-256 of weights that are partitioned across ranks.

Rank 0 streams the tensors through one hash in name order, holding one remote chunk at a time, and broadcasts the
digest.
"""

import hashlib
import sys
from collections.abc import Iterator
from math import prod

import msgspec
import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.common.storage.interface import CHUNK_BYTES, Chunk
from workers.common.wire.headers import Header
from workers.common.wire.protocol import decode, encode
from workers.numerics.state import State, encode_hash_prefix
from workers.numerics.upcasting import upcast

Named = tuple[str, str, tuple[int, ...]]
"""A weight's name, type and shape."""


def weights_sha256(state: State, group: Group, reduce: Reduce, header: Header, ranks: int, *, is_legacy: bool) -> str:
    """Return to every member of the group the hash of the weights, which the first `ranks` members hold together.

    `is_legacy`: some members may run an earlier release, which expects one message per tensor.
    """
    if ranks == 1:
        return state.weights_sha256()
    total = hashlib.sha256()
    limit = sys.maxsize if is_legacy else CHUNK_BYTES
    if group.rank == 0:
        for chunk in _stream_weights(state, group, _request_weights(state, group, ranks), limit):
            total.update(chunk)
    elif group.rank < ranks:
        group.exchange({0: Outgoing(encode(_describe_weights(state)))}, {})
        request = group.exchange({}, {0: ()})[0]
        for name in decode(list[str], request.header):
            for chunk in _split_weight(state, name, limit):
                group.exchange({0: Outgoing(b"", [chunk])}, {})
    headers = reduce.gather_headers(msgspec.structs.replace(header, state=total.hexdigest().encode()))
    return headers[0].state.decode()


def _split_weight(state: State, name: str, limit: int) -> Iterator[memoryview]:
    """Yield the hashed bytes of a weight in chunks of `limit` bytes. A half-stored weight counts as float32."""
    flat = state.read(name).ravel()
    has_half_storage = name in state.half_stored
    count = limit // (4 if has_half_storage else flat.itemsize)
    for begin in range(0, max(flat.size, 1), count):
        values = flat[begin : begin + count]
        yield as_bytes(upcast(values, flat.dtype.name) if has_half_storage else values)


def _stream_weights(state: State, group: Group, holders: list[tuple[int, Named]], limit: int) -> Iterator[Chunk]:
    """Yield the input of the hash, receiving remote weights in messages of at most `limit` bytes."""
    for rank, (name, dtype, shape) in holders:
        yield encode_hash_prefix(name, dtype, shape)
        if rank == group.rank:
            yield from _split_weight(state, name, limit)
            continue
        size = prod(shape) * np.dtype(dtype).itemsize
        for begin in range(0, max(size, 1), limit):
            buffers = [memoryview(bytearray(min(limit, size - begin)))]
            copy_received(group.exchange({}, {rank: buffers})[rank], buffers)
            yield buffers[0]


def _request_weights(state: State, group: Group, ranks: int) -> list[tuple[int, Named]]:
    """Return each weight in name order with its lowest holding rank, and request the remote ones."""
    others = range(1, ranks)
    received = group.exchange({}, dict.fromkeys(others, ()))
    held = {rank: decode(list[Named], arrival.header) for rank, arrival in received.items()}
    held[0] = _describe_weights(state)
    lowest_holder = {named[0]: (rank, named) for rank in sorted(held, reverse=True) for named in held[rank]}
    holders = [lowest_holder[name] for name in sorted(lowest_holder)]
    requests = {other: [name for rank, (name, _, _) in holders if rank == other] for other in others}
    group.exchange({other: Outgoing(encode(names)) for other, names in requests.items()}, {})
    return holders


def _describe_weights(state: State) -> list[Named]:
    arrays = state.describe_all(state.weights).items()
    return [(name, "float32" if name in state.half_stored else array.dtype.name, array.shape) for name, array in arrays]
