"""The communicator that moves tensors between NPUs with HCCL. Tested on an emulator, never on hardware.

A transfer waits for the compute stream, and the host polls for its end, so a lost peer blocks only the transfer's own
stream. Within `queueing_waits`, the compute stream waits instead of the host, and a lost peer blocks both. Nothing may
synchronize the whole device while a transfer is in flight.

During a transfer, `mindspore.runtime.synchronize()` therefore waits only for MindSpore's current and default streams:
two pipeline stages that each waited for their whole device would deadlock.

Aborting the compute stream discards its queued kernels, and later ones succeed on whatever the memory holds. Five rules
keep that from the training state:

- A forward or backward pass ends with a host wait for its exchanges. No update and no reset of a buffer is queued
  behind a transfer. The ranks then also compare the order of their sums.
- The abort begins when the stream has reached its first pending wait. The previous update may still be running.
- A generation's first pass of each shape waits on the host. It may compile, or fill a cache.
- Before the host reads a tensor, it polls for the exchanges. MindSpore's `item` holds the GIL while it waits, which
  would prevent the abort. Hang detection also needs to know that the rank waits for a peer.
- At 16 pending exchanges, the host waits for the older eight. A launch blocks on a full queue, and fails in an abort.

MindSpore does not recover from a failed launch, so a rank whose queue is full anyway exits and is replaced. An operator
that waits for the device, such as `nonzero`, fails in the abort, and the rank continues. With fewer than five cores, it
may hold the GIL, and hang detection then ends the rank. MindSpore's timeout for stream waits, by default 2,016 s, also
applies. Rollouts wait on the host.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import count
from typing import NoReturn

import numpy as np

from workers.collectives.buffers import as_bytes
from workers.collectives.group import Group
from workers.collectives.transport import Parts
from workers.common.errors import HcclError, PeerLost, StepAborted, WorkerError
from workers.common.wire.activity import Activity, ActivityPage
from workers.compute.device.arrays import LINK, DeviceArray, Value, download_all, make_empty, upload
from workers.compute.internals.runtime import get_compute_stream, precede_reads
from workers.compute.transport import hccl_library as cann
from workers.compute.transport.hccl_stream import Batch, HcclStream

SPIN_SECONDS = 2e-4
"""A wait polls without a pause for this long, since the shortest sleep takes about 60 microseconds."""
SLEEP_SHARE = 1 / 64
"""Afterward it sleeps for this share of the time so far, which bounds the added latency."""
MAX_SLEEP_SECONDS = 0.005
LONG_WAIT_SECONDS = 0.05
"""From then on, hang detection is told what the rank waits for."""
MAX_QUEUED_WAITS = 16
"""At this many, the host waits for the older half. A full queue would block it where it cannot see a lost peer."""


@dataclass(slots=True)
class Traffic:
    """The total bytes that this process has exchanged through HCCL."""

    sent: int = 0
    received: int = 0


TRAFFIC = Traffic()
_numbers = count()


@dataclass(slots=True)
class Supervision:
    """What a generation's communicators share with its background threads (hccl_group.py)."""

    group: Group
    page: ActivityPage
    context: cann.DeviceContext
    stop: Callable[[WorkerError], NoReturn]
    """Ends all transfers because of an error, and raises the error that ends the generation."""
    error: WorkerError | None = None
    """Why no exchange may start or succeed any more."""
    awaited: int | None = None
    """The number of the exchange for which only peers are missing, during a long wait."""
    pending_bytes: int = 0

    def poll(self) -> None:
        """Raise an error if a peer is lost, or the transfers have been stopped."""
        self.group.poll()
        if self.error is not None:
            raise self.error


@dataclass(eq=False, slots=True)
class HcclExchange:
    """One batch of HCCL transfers, from its start until it has been waited for."""

    communicator: "HcclCommunicator"
    batch: Batch | None
    """None once the exchange is complete."""
    size: int = 0
    staged: list[tuple[DeviceArray, Value]] = field(default_factory=list)
    """The received memory and the destination of each array that HCCL cannot address."""
    number: int = field(default_factory=_numbers.__next__)

    def wait(self) -> None:
        """See Exchange.wait. If it raises, no transfer writes any more, unless the rank is about to exit."""
        if self.batch is None:
            return
        if self.communicator.is_queueing and not self.staged:
            self.communicator.queue_wait(self.batch)
        else:
            self.communicator.wait_for(self)


class HcclCommunicator:
    """See Communicator. No member may leave the generation while another is still in an exchange."""

    def __init__(self, stream: HcclStream, supervision: Supervision) -> None:
        self._stream = stream
        self._supervision = supervision
        self._indices = {rank: index for index, rank in enumerate(stream.ranks)}
        self._compute_stream = get_compute_stream()
        self._pending: deque[HcclExchange] = deque()
        self.is_queueing = False

    def start(self, sends: Parts, receives: Parts, max_arrays: int = 0) -> HcclExchange:
        """Begin to send and receive on the communicator's stream, staging the arrays that HCCL cannot address."""
        assert not max_arrays or all(len(items) <= max_arrays for items in (*sends.values(), *receives.values()))
        exchange = HcclExchange(self, None)
        parts = [(cann.SEND, peer, _stage_send(item)) for peer, items in sends.items() for item in items if item.size]
        sent = len(parts)
        for peer, items in receives.items():
            parts += [(cann.RECEIVE, peer, _stage_receive(item, exchange.staged)) for item in items if item.size]
        is_collective = max_arrays and self._stream.has_all_to_all
        if not parts and not is_collective:
            return self._pending[-1] if self._pending else exchange
        # `data_ptr` waits until MindSpore's threads have launched all operators, so the batch's event follows them.
        with LINK.awaiting(settles=False):
            batch = [(way, self._indices[peer], array.tensor.data_ptr(), array.nbytes) for way, peer, array in parts]
        try:
            self._supervision.context.bind()
            exchange.batch = self._stream.launch(batch, parts, self._compute_stream, max_arrays)
        except HcclError as error:
            self._supervision.stop(error)
        sizes = [size for *_, size in batch]
        exchange.size = sum(sizes)
        TRAFFIC.sent += sum(sizes[:sent])
        TRAFFIC.received += sum(sizes[sent:])
        self._supervision.pending_bytes += exchange.size
        self._pending.append(exchange)
        return exchange

    @contextmanager
    def queueing_waits(self) -> Iterator[None]:
        """See Communicator.queueing_waits. A lost peer replaces any other error, which the abort may have caused."""
        _settle_before_reads()
        self.is_queueing = True
        LINK.wait_for_peers = partial(self._settle_on, threading.current_thread())
        try:
            yield
        finally:
            LINK.wait_for_peers = None
            self.is_queueing = False
            self._settle()

    def queue_wait(self, batch: Batch) -> None:
        """Make the compute stream wait for a batch."""
        try:
            self._supervision.context.bind()
            self._stream.queue_wait(batch, self._compute_stream)
        except HcclError as error:
            self._supervision.stop(error)
        if len(self._pending) >= MAX_QUEUED_WAITS:
            self._settle(keep=MAX_QUEUED_WAITS // 2)

    def _settle_on(self, thread: threading.Thread) -> None:
        if thread is threading.current_thread():  # others read only host tensors
            self._settle()

    def _settle(self, keep: int = 0) -> None:
        if len(self._pending) > keep:
            self.wait_for(self._pending[-1 - keep])

    def wait_for(self, exchange: HcclExchange) -> None:
        """Complete an exchange and all earlier ones."""
        supervision = self._supervision
        batch = exchange.batch
        assert batch is not None
        try:
            supervision.context.bind()
            if supervision.error is None and not cann.is_event_complete(batch.done):
                self._poll_until_done(exchange, batch)
            # An abort may complete the event, and a peer that has left may have freed the memory that was read.
            supervision.poll()
        except (HcclError, PeerLost, StepAborted) as error:
            supervision.stop(error)
        while exchange.batch is not None:
            self._complete(self._pending.popleft())

    def _poll_until_done(self, exchange: HcclExchange, batch: Batch) -> None:
        supervision = self._supervision
        began = time.perf_counter()
        polled_at = began
        activity = None
        with ExitStack() as cleanup:
            while not cann.is_event_complete(batch.done):
                now = time.perf_counter()
                if activity is not Activity.COMPUTE:
                    supervision.group.waiting += now - polled_at
                polled_at = now
                if now - began < SPIN_SECONDS:
                    continue
                supervision.poll()
                if now - began > LONG_WAIT_SECONDS and activity is not Activity.SEND:
                    activity = self._announce(exchange, batch, activity, cleanup)
                time.sleep(min((now - began) * SLEEP_SHARE, MAX_SLEEP_SECONDS))

    def _announce(self, exchange: HcclExchange, batch: Batch, before: Activity | None, cleanup: ExitStack) -> Activity:
        """Show whether the rank waits for its peers, or for its own device, which may hang."""
        supervision = self._supervision
        # The device may itself wait for peers: those of an earlier exchange, or of another communicator.
        while batch.is_awaited and self._pending[0] is not exchange:
            self.wait_for(self._pending[0])
        if not self.is_queueing:
            LINK.settle()
        activity = Activity.SEND if cann.is_event_complete(batch.ready) else Activity.COMPUTE
        if activity is not before:
            cleanup.enter_context(supervision.page.within(activity))
        if activity is Activity.SEND:
            supervision.awaited = exchange.number
            cleanup.callback(setattr, supervision, "awaited", None)
        return activity

    def _complete(self, exchange: HcclExchange) -> None:
        assert exchange.batch is not None
        self._stream.complete(exchange.batch)
        self._supervision.pending_bytes -= exchange.size
        exchange.batch = None
        downloads = []
        while exchange.staged:
            received, destination = exchange.staged.pop()
            if isinstance(destination, DeviceArray):
                destination[...] = received
            else:
                downloads.append((received.tensor, np.asarray(as_bytes(destination))))
        if downloads:
            download_all(downloads)


@cache
def _settle_before_reads() -> None:
    """A program's `item` would hold the GIL while it waits for a lost peer, and so prevent the abort."""
    precede_reads(LINK.settle)


def _is_on_device(array: DeviceArray) -> bool:
    """Return whether an array has device memory. MindSpore keeps a tensor on the host until an operator reads it."""
    tensor = array.tensor
    return not tensor.device.startswith("CPU") and tensor.is_contiguous()


def _stage_send(value: Value) -> DeviceArray:
    if not isinstance(value, DeviceArray):
        return upload(np.asarray(as_bytes(value)))
    return value if _is_on_device(value) else value.copy()


def _stage_receive(value: Value, staged: list[tuple[DeviceArray, Value]]) -> DeviceArray:
    if not isinstance(value, DeviceArray):
        received = make_empty((value.nbytes,), np.uint8)
    elif _is_on_device(value):
        return value
    else:
        received = make_empty(value.shape, value.dtype)
    staged.append((received, value))
    return received


@cache
def addresses_views() -> bool:
    """Return whether `data_ptr` includes a view's offset. It is experimental, and once did not."""
    matrix = make_empty((2, 3), np.float32)
    address = matrix.tensor.data_ptr()
    return bool(address) and matrix[1].tensor.data_ptr() == address + matrix.nbytes // 2
