"""Measurement of link latency and bandwidth between two nodes, using the same transport as training."""

import time
from contextlib import closing
from datetime import timedelta

import msgspec

from workers.collectives.group import Group, Outgoing
from workers.collectives.links import Listener
from workers.collectives.rendezvous import form_group
from workers.common.errors import PeerLost
from workers.common.wire.costs import Link
from workers.common.wire.protocol import Layout, Plan

RENDEZVOUS_TIMEOUT = timedelta(seconds=30)
"""Rendezvous timeout. Both sides receive the request at the same time."""
SERIES = 3
"""Repetitions, of which the fastest counts: the first warms up the TCP window, and training may interfere."""
TURNS = 20
"""Exchanges per repetition for the latency."""
LOADS = 4
"""Exchanges per repetition for the bandwidth."""
LOAD_BYTES = 4 << 20


def pair_of(plan: Plan) -> Plan | None:
    """Return a plan of the first member and a member on another node, or None if there is only one node."""
    nodes = [member.address.rpartition(":")[0] for member in plan.members]
    other = next((rank for rank, node in enumerate(nodes) if node != nodes[0]), None)
    if other is None:
        return None
    ends = (plan.members[0], msgspec.structs.replace(plan.members[other], rank=1))
    return msgspec.structs.replace(plan, members=ends, layout=Layout(), is_grid=False)


def time_link(pair: Plan, host: int, listener: Listener) -> Link | None:
    """Measure the link between the two members of `pair`. Both must call this. Return None if the peer is lost."""
    rank = next(member.rank for member in pair.members if member.host == host)
    try:
        with closing(form_group(pair, rank, Listener(listener.socket), RENDEZVOUS_TIMEOUT)) as group:
            latency = min(_time_exchange(group, 1 - rank, TURNS, 0) for _ in range(SERIES))
            transfer_seconds = min(_time_exchange(group, 1 - rank, LOADS, LOAD_BYTES) for _ in range(SERIES))
    except PeerLost:
        return None
    return Link(latency, LOAD_BYTES / max(transfer_seconds - latency, transfer_seconds / 2))


def _time_exchange(group: Group, other: int, times: int, size: int) -> float:
    """Return the mean seconds per exchange of `size` bytes each way. Socket buffers could absorb a single exchange."""
    sent = memoryview(bytes(size))
    taken = memoryview(bytearray(size))
    began = time.perf_counter()
    for _ in range(times):
        group.exchange({other: Outgoing(b"", (sent,))}, {other: (taken,)})
    return (time.perf_counter() - began) / times
