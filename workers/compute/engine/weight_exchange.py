"""The exchanges of a weight sharding (ZeRO-3) group: weights go to all ranks, and gradients to their owners.

All ranks of the group make the same exchanges, which follow from the GatherSchedule alone. A rank that skips a block,
or has no micro-batch, still passes through every window. One exchange is in progress at a time. It starts when a
window is entered, with the weights of the next window and the gradients of the previous one.

On Ascend in bf16, owners send bf16 casts, and get bf16 gradients back, if one more trace shows that no bit changes.
That halves the traffic, and the tape keeps no cast copy of the model. It applies to uncompiled cells with
`takes_half_weights`, to experts and to an untied output head, but not with a fixed loss scale.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import numpy as np
from mindspore import float32

from workers.collectives.transport import Exchange, Parts, Transport
from workers.compute.device.arrays import (
    LINK,
    DeviceArray,
    Value,
    allocate_tensor,
    make_empty,
    make_full,
    make_zeros,
    view_tensor,
)
from workers.compute.engine.accumulation import MAX_JOINED_ELEMENTS
from workers.compute.engine.piecewise_sum import DeviceSums, HostSum, PiecewiseSum
from workers.compute.transport.sums import view_range
from workers.numerics.reduction import Subtree, cover, cover_round
from workers.numerics.state import Array
from workers.numerics.weight_sharding import DEVICE_STAGING_BYTES, HOST_STAGING_BYTES, WeightShards, Window

MIN_POOLED_BYTES = 1 << 16
PIECE_ALIGNMENT = 512
Accumulate = Callable[[int, Value], None]
"""Takes a micro-batch's value."""


@dataclass(frozen=True, slots=True)
class SlotFormat:
    """How a slot's values are sent."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def nbytes(self) -> int:
        """The size of one value."""
        return math.prod(self.shape) * self.dtype.itemsize


class GatheredMemory(Protocol):
    """A rank's memory for the weights of its group."""

    def claim(self, names: Collection[str]) -> list[str]:
        """Assign these weights their buffers, and return those that must be sent. It is the same on all ranks."""

    def list_tensors(self, names: Collection[str]) -> Iterator[tuple[int, Value]]:
        """Yield the owner and this rank's memory of each weight that `claim` has returned."""

    def list_lent(self, names: Collection[str]) -> dict[str, Value]:
        """Return the gathered values of those weights that this rank does not hold in the type that is read."""

    def describe_gradient(self, name: str) -> SlotFormat:
        """Return the format of a parameter's gradients or buffer updates."""

    def keeping_values(self) -> AbstractContextManager[None]:
        """Return a context in which no weight changes, so that gathered values and 16-bit casts stay valid."""

    def free(self) -> None:
        """Drop the memory until it is needed again."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """One micro-batch's value of a slot, or a piece of it, on its way to an owner."""

    sender: int
    form: SlotFormat
    value: Value | None
    """None on all ranks but the sender."""
    accumulate: Callable[[Value], None]
    held_bytes: int
    """The memory that the last sender frees with it."""


@dataclass(slots=True)
class Transfer:
    """The contents of one exchange. Peers are indices in the group."""

    sends: dict[int, list[Value]] = field(default_factory=lambda: defaultdict(list))
    receives: dict[int, list[Value]] = field(default_factory=lambda: defaultdict(list))
    arrivals: list[tuple[Delivery, Value]] = field(default_factory=list)
    """What this rank accumulates afterwards, in order."""
    exchange: Exchange | None = None
    weight_counts: Counter[int] = field(default_factory=Counter)
    """The weights that each rank sends to all others."""
    gradient_counts: Counter[tuple[int, int]] = field(default_factory=Counter)
    """The gradients that each rank sends to each other one."""

    @property
    def max_arrays(self) -> int:
        """See Communicator.start. It is the same on all ranks."""
        counts = (count + self.weight_counts[sender] for (sender, _), count in self.gradient_counts.items())
        return max([0, *counts, *self.weight_counts.values()])


@dataclass(frozen=True, slots=True)
class StepHooks:
    """What the exchanges of a step need from the step loop."""

    push: Callable[[str, int, Value], None] = lambda slot, micro_batch, value: None
    device_sums: DeviceSums | None = None
    """None unless the gradients are added in float32 on the device."""
    push_piece: Callable[[str, Subtree, int, Array], None] | None = None
    """None unless they are added in float32 in host memory, without accumulation groups."""
    micro_batch_count: int = 0
    group_size: int = 1
    waiting: Callable[[], AbstractContextManager[None]] = nullcontext
    """Encloses each call that may block."""
    note_received: Callable[[Sequence[Value]], None] = lambda values: None


class WeightExchange:
    """One rank's part in the exchanges. `index` is its place in the group."""

    def __init__(self, sharding: WeightShards, index: int, memory: GatheredMemory) -> None:
        self.sharding = sharding
        self.memory = memory
        self._index = index
        self._formats = {slot: memory.describe_gradient(name) for slot, name in sharding.parameters.items()}
        window_slots = (window.slots for schedule in sharding.schedules for window in schedule.windows)
        self._window_bytes = max((sum(self._formats[x].nbytes for x in slots) for slots in window_slots), default=0)
        self._transport: Transport | None = None
        self._ranks: tuple[int, ...] = ()
        self._clear(StepHooks())

    def attach(self, transport: Transport, ranks: tuple[int, ...]) -> None:
        """Attach to a generation."""
        self._transport = transport
        self._ranks = ranks

    @contextmanager
    def serving(self, hooks: StepHooks) -> Iterator[None]:
        """Enclose the passes of a step or an evaluation. Afterwards, the owners have accumulated all gradients."""
        self._clear(hooks)
        try:
            with self.memory.keeping_values():
                self._start(self.memory.claim([name for each in self.sharding.schedules for name in each.resident]))
                self._finish()
                yield
                self._drain(0)
                self._finish()
        finally:
            self._clear(StepHooks())

    @contextmanager
    def running_forward(self, run: int) -> Iterator[None]:
        """Enclose a forward pass through a virtual stage."""
        self._begin_pass([*enumerate(self.sharding.schedules[run].windows)], None)
        yield
        self._advance_to(len(self._windows) - 1)

    @contextmanager
    def running_backward(self, run: int, micro_batches: range) -> Iterator[None]:
        """Enclose a backward pass. The group's first ranks each compute one of `micro_batches`."""
        schedule = self.sharding.schedules[run]
        windows = [(at, window) for at, window in enumerate(schedule.windows) if window.has_backward]
        self._begin_pass(windows[::-1], (run, micro_batches))
        yield
        self._advance_to(len(self._windows) - 1)
        self._enqueue((*(self._windows[-1].slots if windows else ()), *schedule.last_slots))
        self._exchange(())
        for micro_batch in micro_batches:
            self._computed.pop((run, micro_batch), None)

    def enter_window(self, number: int) -> None:
        """Pass through the windows up to this one of the schedule, and wait for its weights."""
        self._advance_to(self._positions[number])

    def take(self, run: int, micro_batch: int, slot: str, value: Value) -> None:
        """Keep a gradient or buffer update until its slot is due. A slot that has none by then is zero."""
        is_buffer = self.sharding.parameters[slot] not in self.sharding.owners
        self._computed[run, micro_batch][slot] = value.copy() if is_buffer else value  # it may be the buffer itself

    def _clear(self, hooks: StepHooks) -> None:
        self._hooks = hooks
        self._transfer = Transfer()
        self._computed = defaultdict[tuple[int, int], dict[str, Value]](dict)
        self._backlog = [deque[Delivery]() for _ in self._ranks]
        """What each owner is yet to receive. All ranks keep the same queues."""
        self._backlog_bytes = 0
        self._windows: list[Window] = []
        self._positions: dict[int, int] = {}
        self._position = -1
        self._backward: tuple[int, range] | None = None

    @property
    def _attached(self) -> Transport:
        assert self._transport is not None, "the exchange is attached to a generation"
        return self._transport

    def _begin_pass(self, windows: Sequence[tuple[int, Window]], backward: tuple[int, range] | None) -> None:
        self._windows = [window for _, window in windows]
        self._positions = {number: position for position, (number, _) in enumerate(windows)}
        self._position = -1
        self._backward = backward
        if windows and (missing := self.memory.claim(self._windows[0].names)):
            self._start(missing)

    def _advance_to(self, position: int) -> None:
        windows = self._windows
        while self._position < position:
            if self._backward is not None and self._position >= 0:
                self._enqueue(windows[self._position].slots)
            self._position += 1
            self._exchange(windows[self._position + 1].names if self._position + 1 < len(windows) else ())

    def _enqueue(self, slots: Sequence[str]) -> None:
        """Queue the present round's values of these slots, in micro-batch order. Every rank accumulates a buffer."""
        assert self._backward is not None
        run, micro_batches = self._backward
        is_computing = self._index < len(micro_batches)
        computed = self._computed[run, micro_batches[self._index]] if is_computing else {}
        for slot in slots:
            form = self._formats[slot]
            own = _convert(computed.pop(slot, None), form) if is_computing else None
            owner = self.sharding.owners.get(self.sharding.parameters[slot])
            if owner is not None and self._needs_pieces(form, len(micro_batches)):
                self._enqueue_pieces(owner, slot, own, micro_batches)
                continue
            adds_on_host = self._hooks.push_piece is not None and len(micro_batches) > 2 and form.nbytes > 0
            if owner is not None and adds_on_host:
                self._enqueue_host_pieces(owner, slot, own, micro_batches)
                continue
            accumulate = partial(self._hooks.push, slot)
            for receiver in range(len(self._ranks)) if owner is None else (owner,):
                self._enqueue_round(receiver, form, own, micro_batches, accumulate)

    def _needs_pieces(self, form: SlotFormat, senders: int) -> bool:
        can_add = self._attached.is_direct and self._hooks.device_sums is not None
        is_large = math.prod(form.shape) > MAX_JOINED_ELEMENTS and (senders - 1) * form.nbytes > DEVICE_STAGING_BYTES
        return can_add and is_large

    def _enqueue_pieces(self, owner: int, slot: str, own: Value | None, micro_batches: range) -> None:
        hooks = self._hooks
        assert hooks.device_sums is not None
        form = self._formats[slot]
        nodes = cover_round(hooks.micro_batch_count, micro_batches.start, micro_batches.stop, hooks.group_size)
        total = PiecewiseSum(slot, form.shape, nodes, hooks.group_size, hooks.device_sums)
        size = math.prod(form.shape)
        length = DEVICE_STAGING_BYTES // len(micro_batches) // PIECE_ALIGNMENT * PIECE_ALIGNMENT // form.dtype.itemsize
        for begin in range(0, size, length):
            end = min(size, begin + length)
            piece = view_range(own, begin, end) if isinstance(own, DeviceArray) else None
            piece_form = SlotFormat((end - begin,), form.dtype)
            self._enqueue_round(owner, piece_form, piece, micro_batches, partial(total.add, begin))

    def _enqueue_host_pieces(self, owner: int, slot: str, own: Value | None, micro_batches: range) -> None:
        """Have the owner add each subtree in its staging memory, which spares it a buffer for its whole shard."""
        assert self._hooks.push_piece is not None
        assert not isinstance(own, DeviceArray)
        form = self._formats[slot]
        size = math.prod(form.shape)
        length = HOST_STAGING_BYTES // len(micro_batches) // form.dtype.itemsize
        for node in cover(self._hooks.micro_batch_count, micro_batches.start, micro_batches.stop):
            for begin in range(0, size, length):
                piece = None if own is None else own.reshape(-1)[begin : begin + length]
                total = HostSum(node, piece, partial(self._hooks.push_piece, slot, node, begin))
                piece_form = SlotFormat((min(length, size - begin),), form.dtype)
                self._enqueue_round(owner, piece_form, piece, range(*node), total.add)

    def _enqueue_round(
        self, receiver: int, form: SlotFormat, own: Value | None, micro_batches: range, accumulate: Accumulate
    ) -> None:
        assert self._backward is not None
        for micro_batch in micro_batches:
            sender = micro_batch - self._backward[1].start
            held_bytes = max(1, form.nbytes) if micro_batch == micro_batches[-1] else 0
            value = own if sender == self._index else None
            self._backlog[receiver].append(Delivery(sender, form, value, partial(accumulate, micro_batch), held_bytes))
            self._backlog_bytes += held_bytes

    def _exchange(self, wanted: Collection[str]) -> None:
        """Start to gather those of these weights that their buffers do not hold."""
        missing = self.memory.claim(wanted)
        if self._attached.is_direct:
            self._start(missing)
            # A large gradient arrives while the later windows compute.
            self._drain(self._window_bytes + DEVICE_STAGING_BYTES)
        else:
            self._drain(0)
            self._start(missing)  # without gradients, so that all peers share one copy
            self._finish()

    def _drain(self, limit: int) -> None:
        while self._backlog_bytes > limit:
            self._start(())

    def _start(self, names: Collection[str]) -> None:
        """Complete the exchange in progress, and start one with these weights and the oldest queued gradients."""
        previous = self._transfer
        self._wait(previous)
        if not self._attached.is_direct:  # nothing overlaps, so the memory is freed first
            self._accumulate(previous)
        transfer = Transfer()
        self._transfer = transfer
        self._add_weights(transfer, names)
        for owner in range(len(self._ranks)):
            self._add_gradients(transfer, owner)
        sends = self._address(transfer.sends)
        receives = self._address(transfer.receives)
        if max_arrays := transfer.max_arrays:
            with self._hooks.waiting():
                transfer.exchange = self._attached.get_communicator(self._ranks).start(sends, receives, max_arrays)
        self._accumulate(previous)

    def _address(self, parts: dict[int, list[Value]]) -> Parts:
        return {self._ranks[peer]: kept for peer, values in parts.items() if (kept := [x for x in values if x.size])}

    def _finish(self) -> None:
        self._wait(self._transfer)
        self._accumulate(self._transfer)

    def _wait(self, transfer: Transfer) -> None:
        if transfer.exchange is not None:
            with self._hooks.waiting():
                transfer.exchange.wait()
        transfer.exchange = None
        transfer.sends.clear()
        transfer.receives.clear()

    def _accumulate(self, transfer: Transfer) -> None:
        if received := [value for delivery, value in transfer.arrivals if delivery.sender != self._index]:
            self._hooks.note_received(received)
        for delivery, value in transfer.arrivals:
            delivery.accumulate(value)
        transfer.arrivals.clear()

    def _add_weights(self, transfer: Transfer, names: Collection[str]) -> None:
        peers = [peer for peer in range(len(self._ranks)) if peer != self._index]
        for owner, value in self.memory.list_tensors(names):
            transfer.weight_counts[owner] += 1
            if owner != self._index:
                transfer.receives[owner].append(value)
                continue
            for peer in peers:
                transfer.sends[peer].append(value)

    def _add_gradients(self, transfer: Transfer, owner: int) -> None:
        """Take as much from an owner's queue as its staging memory holds, and at least one value."""
        queue = self._backlog[owner]
        limit = DEVICE_STAGING_BYTES if self._attached.is_direct else HOST_STAGING_BYTES
        staged = 0
        while queue:
            form = queue[0].form
            size = 0 if queue[0].sender == owner else form.nbytes
            if staged and size and staged + size > limit:
                return
            staged += size
            delivery = queue.popleft()
            self._backlog_bytes -= delivery.held_bytes
            if size:
                transfer.gradient_counts[delivery.sender, owner] += 1
            value = delivery.value
            if owner == self._index:
                if value is None:
                    value = _allocate(form)
                    transfer.receives[delivery.sender].append(value)
                transfer.arrivals.append((delivery, value))
            elif value is not None:
                transfer.sends[owner].append(value)


def _allocate(form: SlotFormat) -> Value:
    """Return staging memory. MindSpore's pool has the pages of freed activations, which spares the page faults."""
    if LINK.is_copying:
        return make_empty(form.shape, form.dtype)
    is_small = form.nbytes < MIN_POOLED_BYTES
    return np.empty(form.shape, form.dtype) if is_small else view_tensor(allocate_tensor(form.shape, float32))


def _convert(value: Value | None, form: SlotFormat) -> Value:
    """Return a value in the format in which it is sent, as the accumulator would convert it."""
    if value is None:
        return make_zeros(form.shape, form.dtype)
    if not isinstance(value, DeviceArray):
        return np.asarray(np.broadcast_to(value, form.shape), form.dtype, order="C")
    value = value.astype(form.dtype, copy=False)
    return value if value.shape == form.shape else value * make_full(form.shape, 1, form.dtype)
