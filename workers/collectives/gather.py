"""Gather of variable-sized payloads on rank 0, along a tree whose edges every topology connects."""

from workers.collectives.buffers import copy_received
from workers.collectives.group import Group, Outgoing
from workers.common.wire.protocol import decode, encode
from workers.numerics.grid import FANOUT, distances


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
