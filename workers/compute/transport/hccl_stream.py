"""One HCCL communicator on a stream of its own: batches of device addresses, their events, and their abort.

Only collectives of three or more ranks within a mesh use `HcclAlltoAllV`. Pipeline activations, tied gradients and
state copies use `HcclBatchSendRecv`, because every member of a communicator would have to make each collective call.
That call returns at once, and cannot deadlock, because all ranks serve their peers in order of distance.

An all-to-all moves tensors where they are. Its offsets therefore span separate allocations. The reference does not
mention that, but the source touches only the given ranges, and the doctor tests it. `HcclAllGather` would need equal,
adjacent parts, and `HcclBroadcast` one call for each owner.

Beyond a mesh, `HcclAlltoAllV` first all-gathers the counts and waits for its stream. HCCL skips that all-gather on an
A3 within a super node, and from CANN 9.1 on 910B nodes with equal rank counts and buffers of at least 80 MiB. Muster
uses batches there too: the emulator models neither case, and a rescale to unequal nodes would bring the wait back.

Muster makes no group calls. They are missing in CANN 8.5. In 9.0, they use eight lanes with a barrier after each slice,
which deadlocks on rank counts such as 9, 12 and 24. Whether 9.1.0 has HCOMM's fix is unconfirmed.
"""

import ctypes
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np

from workers.common.errors import HcclError
from workers.common.messages.reason import Reason
from workers.compute.transport import hccl_library as cann
from workers.compute.transport.hccl_library import Item, call, create

GRACE_SECONDS = 0.05
"""Time in which a batch may still end by itself before its stream is aborted."""
BLOCKED_SECONDS = 0.5
"""A launch that takes longer waits for a peer."""
TEST_SIZES = 4099, 16387
"""Two arrays per peer, which old releases of HCCL refuse, at unaligned addresses."""


@dataclass(eq=False, slots=True)
class Batch:
    """A launched batch."""

    ready: int
    """The event of the computation that it waits for."""
    done: int
    memory: object = None
    """The owners of its addresses, which the allocator must not reuse until the batch is over."""
    is_awaited: bool = False
    """Whether the compute stream waits for it."""


class HcclStream:
    """Owns a communicator's handle. One thread launches and completes batches, and another may `stop` them."""

    def __init__(self, handle: int, ranks: tuple[int, ...], rank: int, *, is_one_mesh: bool) -> None:
        self.ranks = ranks
        self.has_all_to_all = is_one_mesh and len(ranks) > 2
        """Whether an all-to-all is a collective. Otherwise it is a batch, which serves one peer after another."""
        self.was_aborted = False
        self._rank = rank
        self._handle = handle
        self._stream = 0
        self._launching = threading.RLock()
        self._is_stopped = False
        self.is_connected = False
        """Whether the latest test's launch, which waits for the peers, has returned."""
        self._pending: deque[Batch] = deque()
        self._spare: list[Batch] = []
        self._events: list[int] = []
        self._test_memory = 0
        self._compute_stream = 0
        self._handover = 0
        """The event for which that stream waits. A wait is not affected by later records, so one event serves all."""

    @property
    def blocks_compute(self) -> bool:
        """Whether the compute stream may wait for one of the batches."""
        return any(batch.is_awaited for batch in self._pending.copy())

    def launch(self, items: Sequence[Item], memory: object, after: int | None, max_arrays: int = 0) -> Batch:
        """Queue a batch behind the present tasks of the stream `after`; see Communicator.start. Raises HcclError."""
        with self._launching:
            self._require_open()
            self._stream = self._stream or create("aclrtCreateStream")
            batch = self._spare.pop() if self._spare else self._create_batch()
            batch.memory = memory
            self._pending.append(batch)  # a failed launch may have queued some of its tasks
            if after is not None:
                call("aclrtRecordEvent", batch.ready, after)
                call("aclrtStreamWaitEvent", self._stream, batch.ready)
            if max_arrays and self.has_all_to_all:
                cann.launch_all_to_all(self._handle, self._stream, items, len(self.ranks), max_arrays)
            else:
                cann.launch_batch(self._handle, self._stream, items)
            call("aclrtRecordEvent", batch.done, self._stream)
            self.is_connected = True
        return batch

    def queue_wait(self, batch: Batch, compute_stream: int) -> None:
        """Make a stream's later tasks wait for all batches. They may reuse this one's memory. Raises HcclError."""
        with self._launching:
            self._require_open()
            self._handover = self._handover or self._create_event(cann.EVENT_SYNC)
            self._compute_stream = compute_stream
            batch.is_awaited = True
            call("aclrtRecordEvent", self._handover, self._stream)
            call("aclrtStreamWaitEvent", compute_stream, self._handover)
            batch.memory = None

    def _require_open(self) -> None:
        if self._is_stopped:
            raise HcclError(Reason.of("hccl_closed"))

    def _create_batch(self) -> Batch:
        return Batch(self._create_event(cann.EVENT_SYNC), self._create_event(cann.EVENT_PROGRESS))

    def _create_event(self, flag: int) -> int:
        self._events.append(create("aclrtCreateEventExWithFlag", flag))
        return self._events[-1]

    def complete(self, batch: Batch) -> None:
        """Release the oldest batch, which has ended. Its events are reused."""
        self._pending.remove(batch)
        batch.memory = None
        batch.is_awaited = False
        self._spare.append(batch)

    def list_tests(self) -> list[int]:
        """Return the `max_arrays` of each test. Batches and collectives have separate links."""
        return [0, len(TEST_SIZES)] if self.has_all_to_all else [0]

    def start_test(self, max_arrays: int) -> Batch:
        """Exchange patterns with all peers. This creates the links, and so blocks until they do the same."""
        peers = [index for index, peer in enumerate(self.ranks) if peer != self._rank]
        sent = b"".join(_draw_pattern(self._rank, self.ranks[peer]) for peer in peers)
        size = 2 * len(sent)
        with self._launching:
            self._require_open()
            self.is_connected = False
            self._test_memory = create("aclrtMalloc", size, 0)
            call("aclrtMemcpy", self._test_memory, size, sent.ljust(size, b"\0"), size, cann.TO_DEVICE)
            items = []
            address = self._test_memory
            for direction, peer, length in product((cann.SEND, cann.RECEIVE), peers, TEST_SIZES):
                items.append((direction, peer, address, length))
                address += length
            return self.launch(items, None, None, max_arrays)

    def finish_test(self, batch: Batch) -> None:
        """Check what the ended test has received. Raises HcclError."""
        self.complete(batch)
        peers = [peer for peer in self.ranks if peer != self._rank]
        size = sum(TEST_SIZES)
        total = size * len(peers)
        received = ctypes.create_string_buffer(total)
        call("aclrtMemcpy", received, total, self._test_memory + total, total, cann.TO_HOST)
        call("aclrtFree", self._test_memory)
        self._test_memory = 0
        found = received.raw
        for index, peer in enumerate(peers):
            if found[index * size : (index + 1) * size] != _draw_pattern(peer, self._rank):
                raise HcclError(Reason.of("hccl_wrong_bytes", peer=peer))

    def stop(self) -> None:
        """Refuse new batches, and end the pending ones. It may block forever. Raises HcclError."""
        self._is_stopped = True
        while not self._launching.acquire(timeout=BLOCKED_SECONDS):
            if self.is_connected:
                self._abort()  # the queue of this stream or of the compute stream is full
                self._abort_compute()
            else:
                self._destroy_handle()  # only this ends the wait for a link
        self._launching.release()
        give_up_at = time.monotonic() + GRACE_SECONDS
        while self._pending and not self._is_idle():
            if time.monotonic() > give_up_at:
                self._abort()
                give_up_at = time.monotonic() + BLOCKED_SECONDS
            time.sleep(GRACE_SECONDS / 10)
        if self.was_aborted:
            self._abort_compute()

    def _abort_compute(self) -> None:
        """Release the compute stream, which waits for an event that the abort has discarded.

        This discards its tasks too, so those before the first wait must have run: they may update the weights.
        """
        first = next((batch for batch in self._pending.copy() if batch.is_awaited), None)
        if first is None:
            return
        while not cann.is_event_complete(first.ready):
            time.sleep(GRACE_SECONDS / 10)
        call("aclrtStreamAbort", self._compute_stream)

    def _is_idle(self) -> bool:
        return cann.is_stream_idle(self._stream)

    def _abort(self) -> None:
        self.was_aborted = True
        call("aclrtStreamAbort", self._stream)

    def destroy(self) -> None:
        """Free everything, after `stop`. Raises HcclError."""
        while self._handle:
            self._destroy_handle()
        while self._events:
            call("aclrtDestroyEvent", self._events.pop())
        if self._stream:
            call("aclrtDestroyStream", self._stream)
        if self._test_memory:
            call("aclrtFree", self._test_memory)
        for batch in self._pending:  # HCCL's own streams could write until the communicator was destroyed
            batch.memory = None

    def _destroy_handle(self) -> None:
        try:
            if self._handle:
                call("HcclCommDestroy", self._handle)
            self._handle = 0
        except HcclError as error:
            if error.status != cann.HCCL_E_AGAIN:
                raise
            time.sleep(GRACE_SECONDS)


def _draw_pattern(sender: int, receiver: int) -> bytes:
    return np.random.default_rng([sender, receiver]).bytes(sum(TEST_SIZES))
