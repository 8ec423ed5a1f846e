"""Which of MindSpore's operators ran, when, and for how long? Its own profiler says so.

It is started and stopped between two steps, and writes into this process's folder. It must not change what is computed.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

RUNS = "*/FRAMEWORK/cpu_op_execute_timestamp_*.txt"
"""Where the profiler writes when operators ran: a line for each of a graph, with the start of each run in nanoseconds
since 1970, the milliseconds that it lasted, and its thread.
"""


class Operator(NamedTuple):
    """One run of an operator, in seconds. `place`: which one of its graph it is."""

    kind: str
    place: str
    began: float
    lasted: float
    thread: int


class Operators:
    """What runs between `begin` and `end`."""

    def __init__(self) -> None:
        self._folder = Path()
        self._profile: Any = None

    def begin(self) -> None:
        """Begin to record. OSError when the disk is full. On an NPU nothing is recorded.

        CANN does not profile processes that were told which NPUs to see, as each rank is.
        """
        from mindspore.profiler import ProfilerActivity, profile, tensorboard_trace_handler

        from workers.compute.device.transfer import shares_memory

        if not shares_memory():
            return
        self._folder = Path(mkdtemp(prefix="operators-", dir=Path.cwd()))
        # MindSpore would make a timeline of its own, which takes it seconds.
        ready = tensorboard_trace_handler(str(self._folder), analyse_flag=False)
        self._profile = profile(activities=[ProfilerActivity.CPU], start_profile=False, on_trace_ready=ready)
        self._profile.start()

    def end(self) -> None:
        """Stop recording."""
        if self._profile is not None:
            self._profile.stop()

    def read(self) -> Iterator[Operator]:
        """Yield what was recorded."""
        if self._profile is not None:
            for file in self._folder.glob(RUNS):
                for line in file.read_text(encoding="utf-8").splitlines():
                    yield from _runs(line)

    def drop(self) -> None:
        """Remove what MindSpore wrote."""
        if self._profile is not None:
            shutil.rmtree(self._folder, ignore_errors=True)


def _runs(line: str) -> Iterator[Operator]:
    """Yield the runs of one operator: Default/MatMul-op3;HostCpuOps;START,LASTED,THREAD START,LASTED,THREAD."""
    place, _, runs = line.split(";", 2)
    kind = place.rpartition("/")[2].rpartition("-op")[0]
    for run in runs.split():
        began, lasted, thread = run.split(",")
        yield Operator(kind, place, int(began) / 1e9, float(lasted) / 1e3, int(thread))
