"""The gradient all-reduce on NPUs, which selects the path of each step.

Gradients stay on the device if the transport is direct, or if the data-parallel group has one rank. Otherwise the
host's all-reduce adds them, and they are uploaded. Either way, the tied gradients are summed next, and the device then
computes the mean. Headers and buffers, such as batch normalization statistics, always go through the host.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np

from workers.collectives.buckets import find_order_sender
from workers.collectives.grid_reduce import slice_layout
from workers.collectives.reduce import Reduce, create_all_reduce
from workers.collectives.tied import TiedWeight, sum_tied_gradients, sum_tied_weight
from workers.collectives.transport import Transport
from workers.collectives.tree import Accumulator, Totals
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan
from workers.compute.device.arrays import DeviceArray, Value, download
from workers.compute.engine.device_gradients import ResidentAccumulator
from workers.compute.engine.model import Model
from workers.compute.transport.all_reduce import ROUND_ELEMENTS, DeviceAllReduce, DirectStages, TwoLevelAllReduce
from workers.numerics.flat_buffer import Floats
from workers.numerics.mesh import find_groups
from workers.numerics.reduction import Subtree, cover
from workers.numerics.rounds import Buckets, find_blocks, plan_level, plan_two_levels


class DeviceReduce:
    """See Reduce. `finish` also sums the tied gradients, and leaves the mean in `model.device_gradients`.

    With ZeRO-1, a rank gets only the gradients that it applies, except in its first `complete_steps` steps.
    """

    def __init__(
        self,
        model: Model,
        plan: Plan,
        transport: Transport,
        host: Reduce,
        zeros: Callable[[int], Floats],
        complete_steps: int,
    ) -> None:
        assert model.device_gradients is not None
        self._model = model
        self._gradients = model.device_gradients
        self._transport = transport
        self._rank = transport.group.rank
        self._groups = find_groups(plan, self._rank)
        self._has_degraded_replica = plan.smaller is not None
        self._host = host
        layout = model.layout
        self._buffers = slice(layout.buffers[0].begin if layout.buffers else layout.size, layout.size)
        self._buffer_reduce = host
        if not self._has_degraded_replica:
            buffer_layout = slice_layout(layout, self._buffers)
            self._buffer_reduce = create_all_reduce(plan, transport.group, self._groups, buffer_layout, zeros)
        self._complete_steps = complete_steps
        self._needs_all = False
        self._is_resident = False
        self._order = tuple(reversed(range(len(self._gradients.buckets))))
        self._order_sender = find_order_sender(self._groups)
        self._must_send_order = self._rank == self._order_sender
        self._completed: Sequence[int] = ()
        self._schedules: dict[tuple[int, bool], Callable[[], DeviceAllReduce]] = {}
        self.times = host.times

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Start a step, and decide whether its gradients stay on the device."""
        assert isinstance(sums, ResidentAccumulator)
        self._needs_all = self._complete_steps > 0
        self._complete_steps -= 1
        has_peers = len(self._groups.dp_group) > 1
        was_resident = self._is_resident
        self._is_resident = not self._has_degraded_replica and (self._transport.is_direct or not has_peers)
        if not self._is_resident:
            self._host.begin(key, micro_batch_count, result, sums)
            return
        if not was_resident:  # the peers are about to free their buffers
            for memory in self._transport.group.near.values():
                memory.release()
        self._completed = sums.completed
        sums.keep_on_device()
        if has_peers:
            self._gradients.all_reduce = self._create_all_reduce(micro_batch_count)
            # A rank that only serves weights in the last round starts its exchanges after it. If a peer waited for
            # them, and meanwhile did not serve its own weights, two weight sharding groups could block each other.
            self._gradients.all_reduce.may_wait = self._model.mesh.layout.weights == 1

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers through the host, and return them in rank order."""
        return self._host.gather_headers(header)

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """See Reduce.collect. The device's exchanges end first, so that a connection never carries both at once."""
        if not self._is_resident:
            return self._host.collect(header, micro_batch_count, mine)
        with self._timed():
            if (all_reduce := self._gradients.all_reduce) is not None:
                all_reduce.finish()
                if self._must_send_order:
                    header = msgspec.structs.replace(header, bucket_order=tuple(self._completed))
            buffers = {node: flat[self._buffers] for node, flat in mine.items()}
            return self._buffer_reduce.collect(header, micro_batch_count, buffers)

    def finish(self, totals: Totals, result: Floats) -> None:
        """See Reduce.finish. On the device's path, `result` gets only the buffers."""
        totals = replace(totals, hasher=None)
        if not self._is_resident:
            self._host.finish(replace(totals, weight=1.0), result)
            with self._timed():
                self._sum_tied_on_host(self._model.tied)
            self._gradients.upload(totals.weight, needs_all=self._needs_all)
            return
        with self._timed():
            self._buffer_reduce.finish(totals, result[self._buffers])
            self._adopt_order(totals.headers)
            vectors = self._take_totals()
            self._sum_tied(vectors)
        self._gradients.load(vectors, totals.weight)

    def _create_all_reduce(self, micro_batch_count: int) -> DeviceAllReduce:
        key = micro_batch_count, self._needs_all
        if key not in self._schedules:
            self._schedules[key] = self._schedule(micro_batch_count)
        return self._schedules[key]()

    def _schedule(self, micro_batch_count: int) -> Callable[[], DeviceAllReduce]:
        """Plan the rounds, and return a function that creates a step's all-reduce."""
        gradients = self._gradients
        ranks = self._groups.dp_group
        nodes = {rank: cover(micro_batch_count, *each) for rank, each in zip(ranks, self._groups.ranges, strict=True)}
        stride = self._model.mesh.layout.optimizer
        holders = [ranks if owner is None or self._needs_all else ranks[owner::stride] for owner in gradients.owners]
        buckets = Buckets(gradients.sizes, holders, self._order)
        whole = self._transport.get_communicator(ranks)
        blocks = find_blocks(ranks, self._transport.meshes)
        if len(blocks) == 1:
            level = plan_level(self._rank, nodes, buckets, ROUND_ELEMENTS)
            return partial(DeviceAllReduce, whole, level, gradients.sums, gradients.dtype)
        levels = plan_two_levels(self._rank, nodes, buckets, ROUND_ELEMENTS, blocks)
        block = tuple(levels[0].nodes)
        within = self._transport.get_communicator(block) if len(block) > 1 else whole
        return partial(TwoLevelAllReduce, (within, whole), levels, gradients.sums, gradients.dtype)

    def _adopt_order(self, headers: Sequence[Header]) -> None:
        """Use the order that the first computing rank observed, or one late bucket could delay all rounds."""
        if order := headers[self._order_sender].bucket_order:
            self._order = order
            self._must_send_order = False
            self._schedules.clear()

    def _take_totals(self) -> dict[int, DeviceArray]:
        """Return the buckets' totals in float32, and free the other sums."""
        gradients = self._gradients
        if gradients.all_reduce is None:
            totals = {index: total for index, sums in enumerate(gradients.sums) for total in sums.values()}
        else:
            totals = gradients.all_reduce.finish()
        gradients.clear()
        return {index: totals.pop(index).astype(np.float32, copy=False) for index in sorted(totals)}

    def _sum_tied(self, vectors: Mapping[int, DeviceArray]) -> None:
        model = self._model
        ranks = self._groups.pp_group
        places = self._gradients.places
        for weight in model.tied:
            slots = [model.slots[name] for name, _ in weight.uses + weight.copies if name in model.slots]
            local: dict[str, Value] = {
                slot.name: vectors[places[slot.name]] if slot.name in places else slot.cut(model.reduced)
                for slot in slots
            }
            spans_stages = len({stage for _, stage in weight.uses + weight.copies}) > 1
            if spans_stages and not self._transport.is_direct:
                self._sum_tied_through_host(weight, local)
            else:
                communicator = self._transport.get_communicator(ranks) if spans_stages else self._transport.host
                sum_tied_weight(weight, local, DirectStages(communicator, ranks, model.mesh.stage).move)

    def _sum_tied_through_host(self, weight: TiedWeight, local: Mapping[str, Value]) -> None:
        """Use the host's route, on which other stages relay the sums between ranks without a connection."""
        staged = {name: self._model.slots[name].cut(self._model.reduced) for name in local}
        for name, value in local.items():
            if isinstance(value, DeviceArray):
                download(value.tensor, staged[name])
        self._sum_tied_on_host([weight])
        name, total = next(iter(local.items()), ("", None))
        if isinstance(total, DeviceArray):
            total[...] = staged[name]

    def _sum_tied_on_host(self, tied: Sequence[TiedWeight]) -> None:
        sum_tied_gradients(self._transport.group, self._groups, tied, self._model.slots, self._model.reduced)

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.times.exchange_seconds += time.perf_counter() - began
