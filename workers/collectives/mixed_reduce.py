"""All-reduce across data-parallel replicas that are partitioned differently.

A replica that loses a rank without replacement is repartitioned and continues as a degraded replica. Each tensor is
then routed separately (workers/numerics/routes.py), with the usual summation order.
"""

import time
from collections import defaultdict
from collections.abc import Mapping
from functools import cache

import numpy as np

from workers.collectives.buffers import GradientCodec, copy_received
from workers.collectives.grid_reduce import SharedBuffers
from workers.collectives.group import Group, Outgoing
from workers.collectives.tree import Accumulator, Totals, TreeReduce, sum_subtree, totals_of
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan, decode, encode
from workers.numerics.flat_buffer import FlatLayout, Floats, Slot, average
from workers.numerics.mesh import list_dp_replicas
from workers.numerics.reduction import Subtree, cover
from workers.numerics.routes import Route, plan_routes


class MixedReduce:
    """All-reduce for a generation whose last replica is degraded. See TreeReduce for `shared`."""

    def __init__(self, group: Group, layout: FlatLayout, plan: Plan, shared: Floats, lent: SharedBuffers) -> None:
        self._group = group
        self._slots = {slot.name: slot for slot in layout.slots}
        self._headers = TreeReduce(group, layout, ((0, 0),), shared, (group.rank,))
        self._ranges = [(member.begin, member.end) for member in plan.members]
        self._gradient_codec = GradientCodec(layout, group.far)
        self._result = lent.floats("result", layout.size)
        """Shared buffer from which peers read this rank's results."""
        self._get_receive_buffer = cache(lambda peer, slot, node: np.empty(slot.end - slot.begin, np.float32))
        """Returns the receive buffer for a peer's partial sum. Unused with shared memory."""
        self._sums: dict[str, dict[Subtree, Floats]] = {}
        """All replicas' partial sums of the tensors that this rank reduces."""
        self.times = self._headers.times
        self._reduced_slots: list[Slot] = []
        # The tensors whose partial sums and results this rank sends and receives, by peer.
        self._sums_out: defaultdict[int, list[Slot]] = defaultdict(list)
        self._sums_in: defaultdict[int, list[Slot]] = defaultdict(list)
        self._results_out: defaultdict[int, list[Slot]] = defaultdict(list)
        self._results_in: defaultdict[int, list[Slot]] = defaultdict(list)
        self._plan_routes(plan)

    def _plan_routes(self, plan: Plan) -> None:
        """Derive this rank's sends and receives."""
        rank = self._group.rank
        sizes = {name: slot.end - slot.begin for name, slot in self._slots.items()}
        routes = agree_on_routes(self._group, plan, sizes)
        for name, slot in self._slots.items():
            route = routes[name]
            if route.reducer != rank:
                self._results_in[route.reducer].append(slot)
                if rank in route.senders:
                    self._sums_out[route.reducer].append(slot)
                continue
            self._reduced_slots.append(slot)
            for peer in route.senders:
                self._sums_in[peer].append(slot)
            for peer in route.holders:
                if peer != rank:
                    self._results_out[peer].append(slot)

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Do nothing: the all-reduce starts in `collect`."""

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        return self._headers.gather_headers(header)

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and send the partial sums in `mine` to their reducing ranks."""
        headers = self.gather_headers(header)
        codec = self._gradient_codec
        sent = {
            peer: Outgoing(
                b"", [codec.sent(peer, slot.cut(flat), slot.begin) for slot in slots for flat in mine.values()]
            )
            for peer, slots in self._sums_out.items()
        }
        nodes = {peer: cover(micro_batch_count, *self._ranges[peer]) for peer in self._sums_in}
        expected = {
            peer: [(slot, node) for slot in slots for node in nodes[peer]] for peer, slots in self._sums_in.items()
        }
        places = {
            peer: [codec.place(peer, self._get_receive_buffer(peer, *each), each[0].begin) for each in parts]
            for peer, parts in expected.items()
        }
        received = self.times.exchange(self._group, sent, places)
        self._sums = {slot.name: {node: slot.cut(flat) for node, flat in mine.items()} for slot in self._reduced_slots}
        for peer, arrival in received.items():
            for (slot, node), buffer in zip(expected[peer], arrival.buffers, strict=True):
                taken = codec.taken(peer, buffer, self._get_receive_buffer(peer, slot, node), slot.begin)
                self._sums[slot.name][node] = taken
        return totals_of(headers, micro_batch_count, mine, {})

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's tensors and gather the remaining ones into `result`."""
        began = time.perf_counter()
        codec = self._gradient_codec
        for slot in self._reduced_slots:
            total = slot.cut(self._result)
            summed = sum_subtree(slot.kind, (0, totals.micro_batch_count), self._sums[slot.name], total)
            average(slot.kind, summed, totals.weight, totals.samples, total)
            np.copyto(slot.cut(result), total)
        self.times.sum_seconds += time.perf_counter() - began
        # Validate shared-memory reads before sending or applying anything derived from them.
        self._group.confirm()
        sent = {
            peer: Outgoing(b"", [codec.sent(peer, slot.cut(self._result), slot.begin) for slot in slots])
            for peer, slots in self._results_out.items()
        }
        places = {
            peer: [codec.place(peer, slot.cut(result), slot.begin) for slot in slots]
            for peer, slots in self._results_in.items()
        }
        for peer, arrival in self.times.exchange(self._group, sent, places).items():
            copy_received(arrival, places[peer])
            for slot in self._results_in[peer]:
                codec.open(peer, slot.cut(result), slot.begin)
        self._group.confirm()


def agree_on_routes(group: Group, plan: Plan, sizes: Mapping[str, int]) -> dict[str, Route]:
    """All-gather the members' tensor names and sizes, and return the route of each tensor."""
    others = [peer for peer in range(group.size) if peer != group.rank]
    received = group.exchange(dict.fromkeys(others, Outgoing(encode(sizes))), dict.fromkeys(others, ()))
    theirs = {peer: decode(dict[str, int], arrival.header) for peer, arrival in received.items()}
    return plan_routes([theirs.get(peer, sizes) for peer in range(group.size)], list_dp_replicas(plan))
