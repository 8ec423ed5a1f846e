"""All-reduce across data-parallel replicas that are partitioned differently.

A replica that loses a rank without replacement is repartitioned and continues as a degraded replica. Each tensor is
then routed separately (workers/numerics/ways.py), with the usual summation order.
"""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from workers.collectives.buffers import Packing, settle
from workers.collectives.grid_reduce import Lent
from workers.collectives.port import Arrival, Group, Parcel
from workers.collectives.tree import Totals, TreeReduce, add_up, totals_of
from workers.numerics.flat_buffer import FlatLayout, Floats, Slot, average
from workers.numerics.reduction import Subtree, cover
from workers.numerics.seating import copies_of
from workers.numerics.ways import ways_of
from workers.wire.headers import Header
from workers.wire.protocol import Plan, decode, encode


class MixedReduce:
    """All-reduce for a generation whose last replica is degraded. See TreeReduce for `shared`."""

    def __init__(self, group: Group, layout: FlatLayout, plan: Plan, shared: Floats, lent: Lent) -> None:
        self._group, self._slots = group, {slot.name: slot for slot in layout.slots}
        self._headers = TreeReduce(group, layout, ((0, 0),), shared, (group.rank,))
        self._ranges = [(member.begin, member.end) for member in plan.members]
        self._packing = Packing(layout, group.far)
        self._result = lent.floats("result", layout.size)
        """Shared buffer from which peers read this rank's results."""
        self._inbox: dict[tuple[int, str, Subtree], Floats] = {}
        self._sums: dict[str, dict[Subtree, Floats]] = {}
        """All replicas' partial sums of the tensors that this rank reduces."""
        self._exchanging = 0.0
        self.adding = 0.0
        """Seconds spent adding along the tree."""
        self._adds = list[Slot]()
        self._gives, self._takes, self._tells, self._hears = (defaultdict[int, list[Slot]](list) for _ in range(4))
        """Tensors by peer: partial sums to send and to receive, then results to send and to receive."""
        self._find_ways(plan)

    def _find_ways(self, plan: Plan) -> None:
        """All-gather the members' tensor names and derive this rank's sends and receives."""
        rank, mine = self._group.rank, {name: slot.end - slot.begin for name, slot in self._slots.items()}
        others = [peer for peer in range(self._group.size) if peer != rank]
        came = self._exchange(dict.fromkeys(others, Parcel(encode(mine))), dict.fromkeys(others, ()))
        theirs = {peer: decode(dict[str, int], arrival.header) for peer, arrival in came.items()}
        ways = ways_of([theirs.get(peer, mine) for peer in range(self._group.size)], copies_of(plan))
        for name, slot in self._slots.items():
            way = ways[name]
            if way.adder != rank:
                self._hears[way.adder].append(slot)
                if rank in way.givers:
                    self._gives[way.adder].append(slot)
                continue
            self._adds.append(slot)
            for peer in way.givers:
                self._takes[peer].append(slot)
            for peer in way.holders:
                if peer != rank:
                    self._tells[peer].append(slot)

    @property
    def exchanging(self) -> float:
        """Seconds spent in exchanges: sending, receiving, and waiting for peers."""
        return self._exchanging + self._headers.exchanging

    def talk(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        return self._headers.talk(header)

    def collect(self, header: Header, shards: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and send the partial sums in `mine` to their reducing ranks."""
        headers, pack = self.talk(header), self._packing
        sent = {
            peer: Parcel(b"", [pack.sent(peer, slot.cut(flat), slot.begin) for slot in slots for flat in mine.values()])
            for peer, slots in self._gives.items()
        }
        nodes = {peer: cover(shards, *self._ranges[peer]) for peer in self._takes}
        asked = {peer: [(slot, node) for slot in slots for node in nodes[peer]] for peer, slots in self._takes.items()}
        places = {
            peer: [pack.place(peer, self._place(peer, *each), each[0].begin) for each in parts]
            for peer, parts in asked.items()
        }
        came = self._exchange(sent, places)
        self._sums = {slot.name: {node: slot.cut(flat) for node, flat in mine.items()} for slot in self._adds}
        for peer, arrival in came.items():
            for (slot, node), buffer in zip(asked[peer], arrival.buffers, strict=True):
                taken = pack.taken(peer, buffer, self._place(peer, slot, node), slot.begin)
                self._sums[slot.name][node] = taken
        return totals_of(headers, shards, mine, {})

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's tensors and gather the remaining ones into `result`."""
        began, pack = time.perf_counter(), self._packing
        for slot in self._adds:
            total = slot.cut(self._result)
            average(slot.kind, add_up(slot.kind, (0, totals.shards), self._sums[slot.name], total),
                    totals.weight, totals.samples, total)  # fmt: skip
            np.copyto(slot.cut(result), total)
        self.adding += time.perf_counter() - began
        # Validate shared-memory reads before sending or applying anything derived from them.
        self._group.confirm()
        sent = {
            peer: Parcel(b"", [pack.sent(peer, slot.cut(self._result), slot.begin) for slot in slots])
            for peer, slots in self._tells.items()
        }
        places = {
            peer: [pack.place(peer, slot.cut(result), slot.begin) for slot in slots]
            for peer, slots in self._hears.items()
        }
        for peer, arrival in self._exchange(sent, places).items():
            settle(arrival, places[peer])
            for slot in self._hears[peer]:
                pack.open(peer, slot.cut(result), slot.begin)
        self._group.confirm()

    def _place(self, peer: int, slot: Slot, node: Subtree) -> Floats:
        """Return the receive buffer for a peer's partial sum. Unused with shared memory."""
        if (peer, slot.name, node) not in self._inbox:
            self._inbox[peer, slot.name, node] = np.empty(slot.end - slot.begin, dtype=np.float32)
        return self._inbox[peer, slot.name, node]

    def _exchange(self, sent: Mapping[int, Parcel], places: Mapping[int, Sequence[memoryview]]) -> dict[int, Arrival]:
        began = time.perf_counter()
        came = self._group.exchange(sent, places)
        self._exchanging += time.perf_counter() - began
        return came
