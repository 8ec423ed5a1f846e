"""Collectives for variable-sized control data, along the connections that every topology has."""

import struct
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from typing import TypeVar

import msgspec
import xxhash

from workers.collectives.buffers import copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.common.wire.headers import Header
from workers.common.wire.protocol import decode, encode
from workers.numerics.grid import FANOUT, distances

Gather = Callable[[bytes], list[bytes]]
"""An all-gather that returns the members' values in rank order."""
Value = TypeVar("Value", bound=Hashable)
_STRIPES = msgspec.msgpack.Decoder(list[bytes])


def gather_bytes(reduce: Reduce, header: Header, data: bytes) -> list[bytes]:
    """All-gather a small value in the headers."""
    return [each.state for each in reduce.gather_headers(msgspec.structs.replace(header, state=data))]


def gather_distinct(gather: Gather, rank: int, *values: bytes) -> list[list[bytes]]:
    """All-gather large values that many members have in common. For each of `values`, return those of all members.

    The members compare digests, and the holders of a value then send a stripe of it each. So the traffic and the memory
    grow with the distinct values, and not with the members.
    """
    announced = gather(struct.pack(f"{len(values)}Q", *map(xxhash.xxh3_64_intdigest, values)))
    digests = [*zip(*struct.iter_unpack(f"{len(values)}Q", b"".join(announced)), strict=True)]
    if len(set(announced)) == 1:
        return [[value] * len(announced) for value in values]
    own = [_cut_stripe(value, each, rank) for value, each in zip(values, digests, strict=True)]
    stripes = zip(*map(_STRIPES.decode, gather(encode(own))), strict=True)
    return [*map(_join_stripes, digests, stripes)]


def _cut_stripe(value: bytes, digests: Sequence[int], rank: int) -> bytes:
    index = digests[:rank].count(digests[rank])
    holders = digests.count(digests[rank])
    return value[len(value) * index // holders : len(value) * (index + 1) // holders]


def _join_stripes(digests: Sequence[int], stripes: Sequence[bytes]) -> list[bytes]:
    parts = defaultdict[int, list[bytes]](list)
    for digest, stripe in zip(digests, stripes, strict=True):
        parts[digest].append(stripe)
    values = {digest: b"".join(each) for digest, each in parts.items()}
    return [values[digest] for digest in digests]


def number_distinct(values: Sequence[Value]) -> tuple[tuple[Value, ...], list[int]]:
    """Return the distinct values in the order of their first occurrence, and each value's index among them."""
    indices = {value: index for index, value in enumerate(dict.fromkeys(values))}
    return tuple(indices), [indices[value] for value in values]


def gather_payloads(group: Group, payload: bytes) -> list[memoryview]:
    """Return all members' payloads in rank order on rank 0, and nothing on the others.

    Every member makes every exchange, even an empty one, because a group may number its messages by the exchange.
    """
    held = [memoryview(payload)]
    for offsets in distances(group.size):
        distance = group.rank % (offsets[0] * FANOUT)
        parents = [group.rank - distance] if distance in offsets else []
        children = [group.rank + offset for offset in offsets if distance == 0 and group.rank + offset < group.size]
        sizes = Outgoing(encode([*map(len, held)]))
        announced = group.exchange(dict.fromkeys(parents, sizes), dict.fromkeys(children, ()))
        buffers = {
            child: [memoryview(bytearray(size)) for size in decode(list[int], announced[child].header)]
            for child in children
        }
        received = group.exchange(dict.fromkeys(parents, Outgoing(b"", held)), buffers)
        for child in children:
            copy_received(received[child], buffers[child])
        held = [] if parents else [*held, *(buffer for child in children for buffer in buffers[child])]
    return held
