"""Operator-level profiling with the MindSpore profiler, started and stopped between steps."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

from workers.common.scratch import find_scratch

RUNS = "*/FRAMEWORK/cpu_op_execute_timestamp_*.txt"
"""The profiler's output: one line per operator, with each call's start (Unix ns), duration (ms) and thread."""


class Operator(NamedTuple):
    """One operator call, with times in seconds. `place` is its scoped name in the graph."""

    kind: str
    place: str
    began: float
    duration: float
    thread: int


class Operators:
    """Records the operator calls between `begin` and `end`."""

    def __init__(self) -> None:
        self._folder = Path()
        self._profile: Any = None

    def begin(self) -> None:
        """Start recording. Raise OSError if the disk is full.

        Nothing is recorded on NPUs, because CANN cannot profile a process with restricted device visibility.
        """
        from mindspore.profiler import ProfilerActivity, profile, tensorboard_trace_handler

        from .runtime import is_cpu_target

        if not is_cpu_target():
            return
        self._folder = Path(mkdtemp(prefix="operators-", dir=find_scratch()))
        # Skip MindSpore's own timeline analysis, which takes seconds.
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
        """Delete the profiler's files."""
        if self._profile is not None:
            shutil.rmtree(self._folder, ignore_errors=True)


def _runs(line: str) -> Iterator[Operator]:
    """Yield the runs of one operator: Default/MatMul-op3;HostCpuOps;START,LASTED,THREAD START,LASTED,THREAD."""
    place, _, runs = line.split(";", 2)
    kind = place.rpartition("/")[2].rpartition("-op")[0]
    for run in runs.split():
        began, lasted, thread = run.split(",")
        yield Operator(kind, place, int(began) / 1e9, float(lasted) / 1e3, int(thread))
