"""SHA-256 of weights that are partitioned across ranks.

Rank 0 streams the tensors through one hash in name order, holding one remote tensor at a time, and broadcasts the
digest.
"""

from collections.abc import Iterator

import msgspec
import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.numerics.state import Array, State, sha256_in_order
from workers.wire.headers import Header
from workers.wire.protocol import decode, encode

Named = tuple[str, str, tuple[int, ...]]
"""A weight's name, type and shape."""


def weights_sha256(state: State, group: Group, tree: Reduce, header: Header, ranks: int) -> str:
    """Return to every member of the group the hash of the weights, which the first `ranks` members hold together."""
    if ranks == 1:
        return state.weights_sha256()
    digest = ""
    if group.rank == 0:
        digest = sha256_in_order(_stream_weights(state, group, _holders(state, group, ranks)))
    elif group.rank < ranks:
        group.exchange({0: Outgoing(encode(_named(state)))}, {})
        for name in decode(list[str], group.exchange({}, {0: ()})[0].header):
            group.exchange({0: Outgoing(b"", [as_bytes(state.arrays[name])])}, {})
    return tree.gather_headers(msgspec.structs.replace(header, state=digest.encode()))[0].state.decode()


def _stream_weights(state: State, group: Group, holders: list[tuple[int, Named]]) -> Iterator[tuple[str, Array]]:
    """Yield the weights in name order, receiving remote ones on demand."""
    for rank, (name, kind, shape) in holders:
        if rank == group.rank:
            yield name, state.arrays[name]
            continue
        taken: Array = np.empty(shape, kind)
        place = [as_bytes(taken)]
        copy_received(group.exchange({}, {rank: place})[rank], place)
        yield name, taken


def _holders(state: State, group: Group, ranks: int) -> list[tuple[int, Named]]:
    """Return each weight in name order with its lowest holding rank, and request the remote ones."""
    others = range(1, ranks)
    received = group.exchange({}, dict.fromkeys(others, ()))
    held = {rank: decode(list[Named], arrival.header) for rank, arrival in received.items()} | {0: _named(state)}
    first = {named[0]: (rank, named) for rank in sorted(held, reverse=True) for named in held[rank]}
    holders = [first[name] for name in sorted(first)]
    asked = {other: [name for rank, (name, _, _) in holders if rank == other] for other in others}
    group.exchange({other: Outgoing(encode(names)) for other, names in asked.items()}, {})
    return holders


def _named(state: State) -> list[Named]:
    return [(name, state.arrays[name].dtype.name, state.arrays[name].shape) for name in state.weights]
