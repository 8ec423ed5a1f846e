"""SHA-256 of weights that are partitioned across ranks.

Rank 0 streams the tensors through one hash in name order, holding one remote chunk at a time, and broadcasts the
digest. Under ZeRO-1, the first optimizer shard's ranks relay the other shards' moving averages, because rank 0 may not
be connected to their holders.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from math import prod

import msgspec
import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import MAX_HEADER_BYTES, Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.interface import CHUNK_BYTES
from workers.common.wire.headers import Header
from workers.common.wire.protocol import decode, encode
from workers.numerics.state import State, encode_hash_prefix
from workers.numerics.upcasting import upcast

Named = tuple[str, str, tuple[int, ...]]
"""A weight's name, type and shape."""
Holders = Mapping[str, tuple[int, Named]]
"""For each weight, the rank from which this one gets it, and its description."""


def weights_sha256(
    state: State, group: Group, reduce: Reduce, header: Header, ranks: int, *, zero_degree: int = 1
) -> str:
    """Return to every member of the group the hash of the weights, which the first `ranks` members hold together.

    The moving averages are on the first `ranks` × `zero_degree` members.
    """
    if ranks * zero_degree == 1:
        return state.weights_sha256()
    total = hashlib.sha256()
    sources = _list_sources(group.rank, ranks, zero_degree)
    if group.rank == 0:
        holders = _find_holders(state, group, sources, state.hashed)
        _request_weights(group, sources, holders, sorted(holders))
        for name in sorted(holders):
            total.update(encode_hash_prefix(*holders[name][1]))
            for chunk in _stream_weight(state, group, *holders[name]):
                total.update(chunk)
    elif group.rank < ranks:
        _serve_weights(state, group, sources, 0, state.hashed)
    elif group.rank < ranks * zero_degree:  # the first optimizer shard has the same weights
        _serve_weights(state, group, sources, group.rank % ranks, state.hashed[len(state.weights) :])
    headers = reduce.gather_headers(msgspec.structs.replace(header, state=total.hexdigest().encode()))
    return headers[0].state.decode()


def check_weight_count(state: State) -> None:
    """Raise ProgramError if a partition's list of weights exceeds a message, which would fail the job at its end."""
    size = len(encode(_describe_weights(state, state.hashed)))
    if size > MAX_HEADER_BYTES:
        raise ProgramError(Reason.of("too_many_weights", count=len(state.hashed), size=size, most=MAX_HEADER_BYTES))


def _list_sources(rank: int, ranks: int, zero_degree: int) -> list[int]:
    """Return the members that send weights to a rank."""
    partitions = range(1, ranks) if rank == 0 else ()
    zero_peers = range(rank + ranks, ranks * zero_degree, ranks) if rank < ranks else ()
    return [*partitions, *zero_peers]


def _serve_weights(state: State, group: Group, sources: Sequence[int], receiver: int, own: Sequence[str]) -> None:
    """Offer `own` and the weights of this rank's sources, and send those that the receiver requests."""
    holders = _find_holders(state, group, sources, own)
    group.exchange({receiver: Outgoing(encode([named for _, named in holders.values()]))}, {})
    names = decode(list[str], group.exchange({}, {receiver: ()})[receiver].header)
    _request_weights(group, sources, holders, names)
    for name in names:
        for chunk in _stream_weight(state, group, *holders[name]):
            group.exchange({receiver: Outgoing(b"", [chunk])}, {})


def _split_weight(state: State, name: str) -> Iterator[memoryview]:
    """Yield the hashed bytes of a weight in chunks of CHUNK_BYTES. A half-stored weight counts as float32."""
    flat = state.read(name).ravel()
    has_half_storage = name in state.half_stored
    count = CHUNK_BYTES // (4 if has_half_storage else flat.itemsize)
    for begin in range(0, max(flat.size, 1), count):
        values = flat[begin : begin + count]
        yield as_bytes(upcast(values, flat.dtype.name) if has_half_storage else values)


def _stream_weight(state: State, group: Group, holder: int, named: Named) -> Iterator[memoryview]:
    """Yield the hashed bytes of a weight, receiving a remote one in messages of at most CHUNK_BYTES."""
    name, dtype, shape = named
    if holder == group.rank:
        yield from _split_weight(state, name)
        return
    size = prod(shape) * np.dtype(dtype).itemsize
    for begin in range(0, max(size, 1), CHUNK_BYTES):
        buffers = [memoryview(bytearray(min(CHUNK_BYTES, size - begin)))]
        copy_received(group.exchange({}, {holder: buffers})[holder], buffers)
        yield buffers[0]


def _find_holders(state: State, group: Group, sources: Sequence[int], own: Sequence[str]) -> Holders:
    """Return the lowest rank that offers each weight, among this one and its sources."""
    received = group.exchange({}, dict.fromkeys(sources, ())) if sources else {}
    held = {rank: decode(list[Named], arrival.header) for rank, arrival in received.items()}
    held[group.rank] = _describe_weights(state, own)
    return {named[0]: (rank, named) for rank in sorted(held, reverse=True) for named in held[rank]}


def _request_weights(group: Group, sources: Sequence[int], holders: Holders, names: Sequence[str]) -> None:
    requests: dict[int, list[str]] = {source: [] for source in sources}
    for name in names:
        if (holder := holders[name][0]) != group.rank:
            requests[holder].append(name)
    if requests:
        group.exchange({source: Outgoing(encode(wanted)) for source, wanted in requests.items()}, {})


def _describe_weights(state: State, names: Sequence[str]) -> list[Named]:
    arrays = state.describe_all(names).items()
    types = {dtype: dtype.name for dtype in {array.dtype for _, array in arrays}}  # NumPy formats a name on each use
    return [(name, "float32" if name in state.half_stored else types[each.dtype], each.shape) for name, each in arrays]
