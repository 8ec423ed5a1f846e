"""How fast is the way between two nodes, as ranks use it?

One process on each node exchanges with the other, by the code by which ranks do. It must not know who wants to know.
"""

import time
from contextlib import closing
from datetime import timedelta

import msgspec

from workers.collectives.exchange import HostGroup
from workers.collectives.forming import form
from workers.collectives.links import Listener
from workers.collectives.port import Parcel
from workers.errors import PeerLost
from workers.wire.costs import Link
from workers.wire.protocol import Layout, Plan

FORM_LIMIT = timedelta(seconds=30)
"""The other one was told at the same time."""
SERIES = 3
"""The fastest of them counts: the first one fills the connection's window, and ranks may train meanwhile."""
TURNS, LOADS = 20, 4
"""So many exchanges of nothing, and of something, are a series."""
LOAD_BYTES = 4 << 20


def pair_of(plan: Plan) -> Plan | None:
    """Return the plan of its first member and one on another node alone; None if all are on one node."""
    nodes = [member.address.rpartition(":")[0] for member in plan.members]
    other = next((rank for rank, node in enumerate(nodes) if node != nodes[0]), None)
    if other is None:
        return None
    ends = (plan.members[0], msgspec.structs.replace(plan.members[other], rank=1))
    return msgspec.structs.replace(plan, members=ends, layout=Layout(), is_grid=False)


def time_link(pair: Plan, host: int, listener: Listener) -> Link | None:
    """Be the member on this host of a plan of two, and measure the way to the other one, which must do the same.

    None if that is not there, or lost meanwhile.
    """
    rank = next(member.rank for member in pair.members if member.host == host)
    try:
        with closing(form(pair, rank, Listener(listener.socket), FORM_LIMIT)) as group:
            turn = min(_seconds(group, 1 - rank, TURNS, 0) for _ in range(SERIES))
            load = min(_seconds(group, 1 - rank, LOADS, LOAD_BYTES) for _ in range(SERIES))
    except PeerLost:
        return None
    return Link(turn, LOAD_BYTES / max(load - turn, load / 2))


def _seconds(group: HostGroup, other: int, times: int, size: int) -> float:
    """Return what an exchange of so many bytes each way takes, in a row of them: a single one may lie in a buffer."""
    sent, taken = memoryview(bytes(size)), memoryview(bytearray(size))
    began = time.perf_counter()
    for _ in range(times):
        group.exchange({other: Parcel(b"", (sent,))}, {other: (taken,)})
    return (time.perf_counter() - began) / times
