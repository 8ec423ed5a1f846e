"""The lifecycle of a process group's HCCL communicators, on background threads, because HCCL's calls can block.

The supervisor thread opens and tests the communicators, and then watches for lost peers and stalls over a side channel.
The closer thread aborts and destroys them. The training thread waits for either only with a timeout.

A communicator runs its operations in order, so each direction between two stages has its own. One takes 32 MiB of
device memory with two ranks, and otherwise 128 MiB.

After a lost peer, a survivor aborts its busy streams, destroys its communicators and tests its device, each within a
quarter of `limits.step`. If any of this fails, it exits and is replaced, which quarantines no node. A peer that is lost
during the setup is worse: `HcclCommInitRootInfo` cannot be interrupted, so its thread stays until HCCL's connection
timeout, and later generations use the host until then.

`HcclGetCommAsyncError` does not report a dead peer, so it cannot replace the side channel.
"""

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NoReturn

import numpy as np

from workers.collectives.group import Group
from workers.collectives.links import AbortSignal, Listener
from workers.collectives.side_channel import (
    HEARTBEAT_SECONDS,
    BlockedClock,
    Ranks,
    agree_on_stall,
    all_gather,
    form_side_channel,
    gather_communicators,
    schedule_rounds,
)
from workers.common.errors import DeviceUnusable, HcclError, PeerLost, StepAborted, WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.activity import ActivityPage
from workers.common.wire.hccl import choose_buffer_mib, is_one_mesh
from workers.common.wire.protocol import Plan
from workers.compute.device.arrays import to_host, upload
from workers.compute.transport import hccl_library as cann
from workers.compute.transport.hccl import HcclCommunicator, Supervision
from workers.compute.transport.hccl_stream import BLOCKED_SECONDS, HcclStream

log = logging.getLogger(__name__)

EXECUTION_TIMEOUT_SHARE = 120
"""HCCL's own timeout as a multiple of `limits.step`. It fails every stream of the process, so it is the last resort,
and exceeds the time that hang detection gives a compiling peer.
"""
EXECUTION_TIMEOUT_RANGE = 1836, 2**31 - 1
RECOVERY_SHARE = 1 / 4
"""The timeout of the abort, of the destruction and of the device's remaining work, as a multiple of `limits.step`."""
MIN_RECOVERY_SECONDS = 2.0
POLL_SECONDS = 0.002
_groups: list["HcclGroup"] = []
"""The groups of this process that are open, or whose threads still run."""


class HcclGroup:
    """Opens the `communicators` of this rank. All members of `group` must create one, and `start` it.

    `step_timeout` is the spec's `limits.step`, and `mesh` the result of `name_mesh`. Raises HcclError.
    """

    def __init__(
        self, group: Group, communicators: Sequence[Ranks], page: ActivityPage, step_timeout: float, mesh: str
    ) -> None:
        self.is_settled = threading.Event()
        """Set once the communicators have passed the self-test on this rank, or `error` is set."""
        self.failure = NOTHING
        """Why HCCL has failed during training although no peer was lost."""
        self._supervision = Supervision(group, page, cann.get_context(), self._stop)
        self._communicators = tuple(communicators)
        self._mesh = mesh
        self._step_timeout = step_timeout
        self._recovery_seconds = max(MIN_RECOVERY_SECONDS, RECOVERY_SHARE * step_timeout)
        self._streams: list[HcclStream] = []
        self._lock = threading.Lock()
        self._abort = AbortSignal()
        self._supervisor: threading.Thread | None = None
        self._closer = threading.Thread(target=self._tear_down, name="muster-hccl-closer", daemon=True)
        self._is_initializing = False
        self._cause = NOTHING
        self._stop_by = 0.0
        self._is_halted = threading.Event()
        """Set once the training thread has seen the error, and so launches nothing."""
        self._is_stopped = threading.Event()
        self._is_closed = threading.Event()
        self._is_destroyed = threading.Event()
        self._is_confirmed = False
        self._teardown_error = NOTHING

    @property
    def error(self) -> WorkerError | None:
        """Why the communicators cannot be used."""
        return self._supervision.error

    @property
    def is_connecting(self) -> bool:
        """Whether HCCL waits for the peers of a new communicator."""
        is_linking = not self._is_destroyed.is_set() and not all(stream.is_connected for stream in self._streams)
        return self._is_initializing or is_linking

    def start(self, plan: Plan, addresses: Sequence[str], listener: Listener) -> None:
        """Begin the set-up. `addresses` are those of all members' new listeners, of which it closes this rank's."""
        _groups[:] = [each for each in _groups if not each._is_confirmed or each._closer.is_alive()]
        arguments = plan, addresses, listener, tuple(_groups)
        self._supervisor = threading.Thread(target=self._supervise, args=arguments, name="muster-hccl", daemon=True)
        _groups.append(self)
        self._supervisor.start()

    def create_communicators(self) -> dict[Ranks, HcclCommunicator]:
        """Return the communicators, once all members have settled without an error."""
        return {stream.ranks: HcclCommunicator(stream, self._supervision) for stream in self._streams}

    def close(self) -> None:
        """Abort and destroy the communicators in the background. No peer may rely on them any more."""
        self._fail(StepAborted(Reason.of("hccl_closed")))
        self._supervision.error = StepAborted(self._cause)  # the first error's traceback refers to tensors
        self._is_closed.set()

    def confirm_device(self) -> None:
        """After `close`, raise DeviceUnusable unless all transfers have ended and the device works."""
        if self._is_confirmed:
            return
        if why := self._find_damage():
            raise DeviceUnusable(Reason.of(Code.HCCL_DEVICE_UNUSABLE, cause=self.failure or self._cause, why=why))
        self._is_confirmed = True

    def _find_damage(self) -> Reason:
        timeout = Reason.of("hccl_abort_timeout", seconds=f"{self._recovery_seconds:g}")
        if not self._wait_until_stopped():
            return timeout
        is_suspect = self.failure or self._teardown_error or any(stream.was_aborted for stream in self._streams)
        if not is_suspect:
            return NOTHING
        if not self._is_destroyed.wait(self._recovery_seconds):
            return timeout
        return self._teardown_error or _test_device(self._recovery_seconds)

    def _wait_until_stopped(self) -> bool:
        """The timeout begins with the first wait, because the training thread may have held the GIL until then."""
        self._stop_by = self._stop_by or time.monotonic() + self._recovery_seconds
        return self._is_stopped.wait(max(0.0, self._stop_by - time.monotonic()))

    def _fail(self, error: WorkerError) -> None:
        """Begin to stop all transfers. Only the first error counts."""
        with self._lock:
            if self.error is not None:
                return
            self._supervision.error = error
            self._cause = Reason.from_error(error)
            self._closer.start()
            if not self._is_initializing:
                self._abort.set(self._cause)
        self.is_settled.set()

    def _stop(self, error: WorkerError) -> NoReturn:
        """See Supervision.stop. A failure of HCCL is reported as the loss of this rank, so that no peer is blamed."""
        group = self._supervision.group
        self._fail(error)
        self._is_halted.set()
        first = self.error or error
        try:
            if not isinstance(first, HcclError):
                raise first
            group.poll()  # a transfer may fail because its peer has died
            self.failure = self.failure or Reason.of(Code.HCCL_BROKEN, why=first)
            raise PeerLost(group.rank, self.failure)
        finally:
            del error, first  # their tracebacks refer to this frame, and the cycle would keep the step's tensors
            self._wait_until_stopped()

    def _supervise(
        self, plan: Plan, addresses: Sequence[str], listener: Listener, earlier: Sequence["HcclGroup"]
    ) -> None:
        try:
            side = form_side_channel(plan, self._supervision.group.rank, addresses, listener, self._abort)
        except WorkerError as error:
            self._fail(error)
            return
        with closing(side):
            try:
                self._supervision.context.bind()
                self._open(side, earlier)
                self.is_settled.set()
                self._watch(side)
            except WorkerError as error:
                self._fail(error)
            self._is_closed.wait()  # peers would report this rank as lost

    def _open(self, side: Group, earlier: Sequence["HcclGroup"]) -> None:
        while any(each._closer.is_alive() for each in earlier):  # set-ups must not overlap, and share device memory
            self._pause(side, 10 * POLL_SECONDS)
        meshes = all_gather(side, self._mesh, str)
        for communicators in schedule_rounds(gather_communicators(side, self._communicators)):
            ranks = next((ranks for ranks in communicators if side.rank in ranks), ())
            with self._initializing():
                is_root = ranks[:1] == (side.rank,)
                root_infos = all_gather(side, cann.create_root_info() if is_root else b"", bytes)
                stream = self._initialize(ranks, side.rank, root_infos[ranks[0]], meshes) if ranks else None
            if stream is not None:
                for max_arrays in stream.list_tests():
                    self._test(stream, max_arrays, side)
            all_gather(side, b"", bytes)

    @contextmanager
    def _initializing(self) -> Iterator[None]:
        """Defer a `close`. HCCL's set-up cannot be interrupted, so a rank that has announced one must join it."""
        with self._lock:
            if self.error is not None:
                raise StepAborted(self._cause)
            self._is_initializing = True
        try:
            yield
        finally:
            with self._lock:
                self._is_initializing = False
                if self._supervision.error is not None:  # set by another thread meanwhile
                    self._abort.set(self._cause)

    def _initialize(self, ranks: Ranks, rank: int, root_info: bytes, meshes: Sequence[str]) -> HcclStream:
        buffer_mib = choose_buffer_mib(len(ranks))
        timeout = int(np.clip(EXECUTION_TIMEOUT_SHARE * self._step_timeout, *EXECUTION_TIMEOUT_RANGE))
        handle = cann.create_communicator(root_info, ranks.index(rank), len(ranks), buffer_mib, timeout)
        stream = HcclStream(handle, ranks, rank, is_one_mesh=is_one_mesh([meshes[member] for member in ranks]))
        with self._lock:
            if self.error is None:
                self._streams.append(stream)
                return stream
        stream.destroy()
        raise StepAborted(self._cause)

    def _test(self, stream: HcclStream, max_arrays: int, side: Group) -> None:
        batch = stream.start_test(max_arrays)
        for _ in range(int(4 * self._recovery_seconds / POLL_SECONDS)):
            with self._lock:  # the closer frees the events and the memory
                if self.error is None and cann.is_event_complete(batch.done):
                    stream.finish_test(batch)
                    return
            self._pause(side)
        raise HcclError(Reason.of(Code.HCCL_STALLED, seconds=f"{4 * self._recovery_seconds:g}"))

    def _pause(self, side: Group, seconds: float = POLL_SECONDS) -> None:
        side.poll()
        time.sleep(seconds)

    def _watch(self, side: Group) -> None:
        """Exchange heartbeats. A lost peer also ends the transfers if the training thread is blocked elsewhere."""
        supervision = self._supervision
        clock = BlockedClock(self._step_timeout)
        while not self._is_stopped.wait(HEARTBEAT_SECONDS):
            worked_seconds = time.perf_counter() - supervision.group.waiting
            heartbeat = clock.sample(worked_seconds, supervision.awaited, supervision.pending_bytes)
            if agree_on_stall(side, heartbeat):
                stall = Reason.of(Code.HCCL_STALLED, seconds=f"{clock.timeout_seconds:g}")
                self.failure = Reason.of(Code.HCCL_BROKEN, why=stall)
                raise PeerLost(side.rank, self.failure)

    def _tear_down(self) -> None:
        try:
            self._supervision.context.bind()
            if any(stream.blocks_compute for stream in self._streams):
                self._is_halted.wait(BLOCKED_SECONDS)  # a launch during the abort would fail within MindSpore
            # The launches of the other communicators may be blocked on the compute stream.
            for stream in sorted(self._streams, key=lambda stream: not stream.blocks_compute):
                stream.stop()
            self._is_stopped.set()
            self._is_closed.wait()
            for stream in self._streams:
                stream.destroy()
        except HcclError as error:
            log.warning("Muster: cannot close HCCL's communicators: %s", error)
            self._teardown_error = Reason.from_error(error)
        self._is_stopped.set()
        self._is_destroyed.set()
        if self._supervisor is not None:
            self._supervisor.join()


def _test_device(timeout_seconds: float) -> Reason:
    """Return why the device does not work, or an empty message."""
    values = np.arange(1024, dtype=np.float32)
    try:
        cann.call("aclrtSynchronizeDeviceWithTimeout", min(int(1000 * timeout_seconds), 2**31 - 1))
        doubled = to_host(upload(values) + upload(values))
    except (HcclError, RuntimeError) as error:
        return Reason.from_error(error)
    return NOTHING if np.array_equal(doubled, 2 * values) else Reason.of("hccl_wrong_sum")


def is_setup_blocked() -> bool:
    """Return whether an earlier set-up waits for a lost peer, which only HCCL's connection timeout ends."""
    return any(each.is_connecting for each in _groups)


def close_groups() -> None:
    """Close all communicators of this process, without waiting."""
    for each in _groups:
        each.close()


def confirm_device() -> None:
    """After `close_groups`, wait for interrupted transfers. Raise DeviceUnusable if the process must exit."""
    for each in _groups:
        each.confirm_device()
