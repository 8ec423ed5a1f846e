"""Counts of kernels, synchronizations, copies, transfers and resources, from a process's calls to the runtime.

`python -m tests.cann.traces FILE` prints a trace, one event per line.
"""

import contextlib
import itertools
import json
import math
import os
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.cann.calls import Call, decode_call

MARK_SHAPE = 1, 2, 3, 5, 7
RESOURCES = "communicators", "streams", "events", "memory"
TRANSFER_FIELDS = "kind", "size", "peer", "stream", "operation", "is_concurrent"


@dataclass(frozen=True, slots=True)
class Event:
    time: float
    """When the host issued it, as `time.time()`."""
    kind: str
    """`kernel`, `upload`, `download`, `device` (a copy within it), `host`, `fill`, `wait`, `open`, HCCL's `send` and
    `receive`, `poll` (the host has seen an event after an HCCL operation complete), `stream_wait` (another stream
    waits for such an event), `dequeue` (a launch of GetNext), or one of RESOURCES."""
    size: int = 0
    """The bytes that were moved or filled, or the new amount of a resource. For `open`, the device's index."""
    blocks: bool = False
    """Whether a copy or fill returned only after it had run."""
    call: Call | None = None
    peer: int | None = None
    """For `send` and `receive`, the index of the peer's device on its node."""
    stream: int | None = None
    """For those, the result of `aclrtStreamGetId`."""
    operation: int | None = None
    """For those, `poll` and `stream_wait`, a number that the items of one HCCL call or group share."""
    is_concurrent: bool = False
    """Whether that operation serves up to eight peers at once, instead of one in each direction."""

    def __str__(self):
        return repr(self.call) if self.call else f"{self.kind} {self.size or ''}{' (blocking)' * self.blocks}"

    @property
    def is_launch(self):
        return self.kind in ("kernel", "device", "fill", "dequeue")

    @property
    def is_transfer(self):
        return self.kind in ("send", "receive")


@dataclass
class Trace:
    events: list[Event]

    def between(self, start=0.0, end=math.inf):
        return Trace([event for event in self.events if start <= event.time < end])

    @property
    def calls(self):
        return [event.call for event in self.events if event.call]

    @property
    def kernels(self):
        """The launches by name. Copies and fills within the device count too."""
        return Counter(event.call.name if event.call else event.kind for event in self.events if event.is_launch)

    @property
    def compiled_kernels(self):
        """The launches of operators that CANN compiles for each shape."""
        return Counter(call.name for call in self.calls if call.kernel.is_compiled)

    @property
    def synchronizations(self):
        """How often the host waited for the device.

        A blocking copy counts once, together with a wait beside it. So do consecutive waits for several streams.
        """
        total = 0
        waiting = (event for event in self.events if event.kind not in (*RESOURCES, "poll", "stream_wait"))
        for _, group in itertools.groupby(waiting, key=lambda event: event.is_launch or event.is_transfer):
            events = list(group)
            waits = sum(kind == "wait" for kind, _ in itertools.groupby(event.kind for event in events))
            total += max(waits, sum(event.blocks for event in events))
        return total

    @property
    def uploaded_bytes(self):
        return sum(event.size for event in self.events if event.kind == "upload")

    @property
    def downloaded_bytes(self):
        return sum(event.size for event in self.events if event.kind == "download")

    @property
    def sent_bytes(self):
        """HCCL's bytes, by the peer's device."""
        return self._sum_by_peer("send")

    @property
    def received_bytes(self):
        return self._sum_by_peer("receive")

    def _sum_by_peer(self, kind):
        totals = Counter()
        for event in self.events:
            if event.kind == kind:
                totals[event.peer] += event.size
        return totals

    @property
    def resources(self):
        """The amount of each of RESOURCES after the last event. The trace must begin at the start of the process."""
        changes = {event.kind: event.size for event in self.events if event.kind in RESOURCES}
        return dict.fromkeys(RESOURCES, 0) | changes

    @property
    def peak_bytes(self):
        """The most memory that the process held on the device, including what MindSpore's allocator cached."""
        return max((event.size for event in self.events if event.kind == "memory"), default=0)

    @property
    def flops(self):
        """The floating-point operations of matrix products, by the type of the kernel's first operand."""
        totals = Counter()
        for call, count in Counter(self.calls).items():
            totals[call.tensors[0].dtype] += count * call.flops
        return +totals


def read_trace(path):
    return Trace(_decode_events(Path(path).read_text().splitlines(), {}))


def _decode_events(lines, calls):
    events = []
    for time, kind, *details in map(json.loads, lines):
        if kind == "plan":
            calls[details[0]] = decode_call(*details[1:])
        elif kind == "kernel":
            events.append(Event(time, kind, call=calls[details[0]]))
        elif kind == "copy":
            events.append(Event(time, *details))
        elif kind == "transfer":
            events.append(Event(time, **dict(zip(TRANSFER_FIELDS, details, strict=True))))
        elif kind in ("poll", "stream_wait"):
            events.append(Event(time, kind, operation=details[0]))
        else:
            events.append(Event(time, kind, *([] if kind == "wait" else details)))
    return events


_own_calls = {}


@contextlib.contextmanager
def record():
    """In a process that runs MindSpore on the emulator, yield a trace that holds the block's events after it ends."""
    import mindspore as ms

    # Open the device on this thread. MindSpore creates its device context without a lock, so a first operator's
    # dispatch thread and the wait after it could each create one, and the second would free the first.
    ms.runtime.synchronize()
    ms.mint.zeros(MARK_SHAPE)  # the emulator creates the trace file
    ms.runtime.synchronize()
    trace = Trace([])
    with Path(os.environ["ASCEND_HOME_PATH"], f"emulator/traces/{os.getpid()}.jsonl").open() as file:
        plans = [line for line in file if '"plan"' in line]
        _decode_events(plans[len(_own_calls) :], _own_calls)
        yield trace
        # MindSpore launches from other threads. This kernel separates the block from the wait for those threads.
        ms.mint.zeros(MARK_SHAPE)
        ms.runtime.synchronize()
        events = _decode_events(file, _own_calls)
    marks = [index for index, event in enumerate(events) if event.call and event.call.tensors[0].shape == MARK_SHAPE]
    trace.events = events[: marks[-1]]


if __name__ == "__main__":
    print(*read_trace(sys.argv[1]).events, sep="\n")  # noqa: T201
