"""Device-to-host copies of gradients that overlap with the backward pass.

A copy is requested when its gradient is complete, and started once the next block's backward pass has been launched.
The device then has work even if the driver blocks the host, as it does for a gradient too large for pinned memory.
"""

import logging
import os
import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any

import mindspore as ms
import numpy as np

from workers.common.wire.devices import read_cann_version
from workers.common.wire.findings import Finding
from workers.compute.device.arrays import LINK, DeviceArray, download, start_download, upload
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.interface import get_target
from workers.compute.device.pinned import MAX_PINNED_BYTES, PinnedBuffer, create_pinned_buffer
from workers.numerics.state import Array

log = logging.getLogger(__name__)

MIN_CANN_FOR_STREAMS = [8, 5]
"""The first CANN release known to define a stream's copy to unpinned memory. In 8.0, the result is unpredictable."""
MAX_KEPT_EVENTS = 4096
_EVENTS: list[Any] = []
"""The events since the last successful wait, which must not be destroyed yet.

MindSpore's destructor of an event waits for the dispatch queue, and aborts the process if a queued task has failed.
"""


class CopyStream:
    """A queue of copies, with opaque events. This one copies on the calling thread.

    It serves CPUs and GPUs, where MindSpore documents no asynchronous copy to an array.
    """

    buffer: PinnedBuffer | None = None
    """Where small copies arrive, if that keeps them from blocking the host."""

    def mark(self) -> Any:
        """Return an event that follows all computation launched so far."""

    def copy(self, after: Any, value: DeviceArray, into: Array) -> Any:
        """Start a copy after an event, and return the event of its end."""
        download(value.tensor, into)

    def is_done(self, event: Any, *, waits: bool) -> bool:
        """Return whether a copy has ended."""
        return True


class SideStream(CopyStream):
    """Copies on a second stream of an Ascend device. `open_copy_stream` tests it first."""

    def __init__(self) -> None:
        self._stream = ms.runtime.Stream()
        self.buffer = create_pinned_buffer()

    def mark(self) -> Any:
        """Record an event on the compute stream, after all kernels launched so far."""
        LINK.settle()  # an abort of the compute stream would discard the event, and block this stream for good
        return _record_event(ms.runtime.current_stream())

    def copy(self, after: Any, value: DeviceArray, into: Array) -> Any:
        """Queue a download on the side stream behind the event `after`, and return the event of its end."""
        _EVENTS.append(after)  # a wait may have dropped it since `mark`
        self._stream.wait_event(after)
        with ms.runtime.StreamCtx(self._stream):
            start_download(value.tensor, into)
        return _record_event(self._stream)

    def is_done(self, event: Any, *, waits: bool) -> bool:
        """Return whether a copy has ended. It blocks if `waits` is set, or if too many events are kept."""
        if not waits and len(_EVENTS) <= MAX_KEPT_EVENTS:
            return bool(event.query())
        with LINK.awaiting():
            event.synchronize()
        _EVENTS.clear()
        return True


def _record_event(stream: Any) -> Any:
    event = ms.runtime.Event()
    _EVENTS.append(event)  # before the call, which may raise the error of an earlier task
    stream.record_event(event)
    return event


@dataclass(slots=True)
class Copy:
    """One download. It keeps `value` alive, or the allocator could reuse the memory during the copy."""

    value: DeviceArray
    into: Array
    on_done: Callable[[], None]
    event: Any
    staged: Array | None = None


class Downloads:
    """The downloads of one step. They end in the order of their requests, and call back on the calling thread."""

    def __init__(self, stream: CopyStream) -> None:
        self._stream = stream
        self._requested: deque[Copy] = deque()
        self._started: deque[Copy] = deque()

    def request(self, value: DeviceArray, into: Array, on_done: Callable[[], None] = lambda: None) -> None:
        """Schedule a copy of a value whose computation has been launched."""
        self._requested.append(Copy(value, into, on_done, self._stream.mark()))

    def advance(self, *, waits: bool = False) -> None:
        """Start the requested copies, and report those that have ended. With `waits`, all of them end."""
        while self._requested:
            self._start(self._requested.popleft())
        if waits:
            self._finish_all()
        while self._started and self._stream.is_done(self._started[0].event, waits=False):
            self._finish_oldest()

    def cancel(self) -> None:
        """Drop all copies. Those under way are awaited, because their destinations will be reused."""
        self._requested.clear()
        self._wait()
        self._started.clear()

    def _start(self, copy: Copy) -> None:
        buffer = self._stream.buffer
        if buffer is not None and copy.into.nbytes <= MAX_PINNED_BYTES:
            if not buffer.has_space(copy.into.nbytes):
                self._finish_all()
            if not self._started:
                buffer.clear()
            copy.staged = buffer.take(copy.into.shape, copy.into.dtype)
        copy.event = self._stream.copy(copy.event, copy.value, copy.into if copy.staged is None else copy.staged)
        self._started.append(copy)

    def _wait(self) -> None:
        """Wait for the latest copy, which a stream completes last."""
        if self._started:
            self._stream.is_done(self._started[-1].event, waits=True)

    def _finish_all(self) -> None:
        self._wait()
        while self._started:
            self._finish_oldest()

    def _finish_oldest(self) -> None:
        copy = self._started.popleft()
        if copy.staged is not None:
            np.copyto(copy.into, copy.staged)
        copy.on_done()


@cache
def open_copy_stream() -> CopyStream:
    """Return this process's stream for downloads."""
    version = [int(number) for number in re.findall(r"\d+", read_cann_version(os.environ))]
    try:
        if get_target() == "Ascend" and version >= MIN_CANN_FOR_STREAMS:
            stream = SideStream()
            if delivers_values(stream):
                return stream
    except (AttributeError, RuntimeError, TypeError) as error:
        raise_if_fault(error)
        log.warning("asynchronous copies failed, so gradient downloads will block", exc_info=True)
    return CopyStream()


def delivers_values(stream: CopyStream) -> bool:
    """Return whether a stream's copies wait for the computation, and reach the given memory."""
    values = np.arange(1 << 20, dtype=np.float32)
    downloads = Downloads(stream)
    total = upload(values)
    found = np.zeros_like(values)
    for _ in range(32):
        total = total + total
    downloads.request(total, found)
    downloads.advance(waits=True)
    return np.array_equal(found, values * np.float32(2**32))


def check_overlap() -> Finding:
    """Describe what gradient downloads block, for `muster doctor`."""
    stream = open_copy_stream()
    if stream.buffer is not None:
        return "overlap", True, f"downloads of gradients up to {MAX_PINNED_BYTES >> 20} MiB do not block the host"
    if isinstance(stream, SideStream):
        return "overlap", None, "gradient downloads use a second stream, but block the host: its memory is not pinned"
    return "overlap", None, "gradient downloads block the backward pass on this device"
