"""Timing of the host's work within a rank on the emulator. The job's code gets a copy of this module."""

import ctypes
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mindspore as ms
from mindspore import Tensor, mint

from workers.compute.blocks.executor import BlockExecutor
from workers.compute.engine.executor import MicroBatch
from workers.compute.internals.runtime import dispatch_inline
from workers.compute.transport.hccl import HcclCommunicator

BARE_DEPTH = 40
"""The operators in one forward pass. A layer of the recipe has about as many."""
BARE_REPEATS = 10


def multiply_repeatedly(x: Tensor, factor: Tensor) -> Tensor:
    """Launch BARE_DEPTH kernels, each of which has one kernel as its gradient."""
    for _ in range(BARE_DEPTH):
        x = mint.mul(x, factor)
    return x


class HostProbe:
    """Divides the training thread's time into the job's steps and, between their micro-batches, bare operators.

    The machine's speed varies, so the two must alternate. Each line of the file is one interval.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read_clock = ctypes.CDLL("libascendcl.so").read_host_seconds
        self._read_clock.restype = ctypes.c_double
        self._step = 0
        self._began = time.time()
        self._seconds = 0.0

    def precede(self, forward: Callable[..., Any]) -> Callable[..., Any]:
        """Return a forward pass that first times the bare operators."""

        def run(executor: BlockExecutor, batch: MicroBatch, *arguments: Any) -> Any:
            if step := batch.key[1]:  # the startup's passes have the key of step 0
                self._end_interval("job")
                self._step = step
                self._run_bare()
                self._end_interval("bare")
            return forward(executor, batch, *arguments)

        return run

    def exclude(self, wait: Callable[..., None]) -> Callable[..., None]:
        """Return a function whose time does not count. It polls for as long as the peers' emulators take."""

        def run(*arguments: Any) -> None:
            before = self._read_clock()
            wait(*arguments)
            self._seconds += self._read_clock() - before

        return run

    def _run_bare(self) -> None:
        x, factor = (mint.ones((8, 8), dtype=ms.float32) for _ in range(2))
        differentiate = ms.grad(multiply_repeatedly)
        for _ in range(BARE_REPEATS):
            differentiate(x, factor)

    def _end_interval(self, kind: str) -> None:
        seconds = self._read_clock() - self._seconds
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([kind, self._step, self._began, time.time(), seconds]) + "\n")
        self._began = time.time()
        self._seconds = self._read_clock()


def install(folder: str) -> None:
    """Time this process, and write the intervals to a file in `folder` that is named after its device."""
    dispatch_inline()  # with more cores, MindSpore's threads would share the work, and spin between launches
    probe = HostProbe(Path(folder, os.environ["ASCEND_RT_VISIBLE_DEVICES"]))
    BlockExecutor.forward = probe.precede(BlockExecutor.forward)
    HcclCommunicator._poll_until_done = probe.exclude(HcclCommunicator._poll_until_done)
