"""Cost profile of a program in blocks or eager mode. It repeats the startup trace, and allocates no weights."""

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

from workers.compute.blocks.tracing import TracingPass, run_trace
from workers.compute.optimizers.eager.probe import time_update
from workers.memory.estimate import BlockProfile
from workers.numerics.flat_buffer import aligned_zeros
from workers.rank.preparation.blocks import BlockPartitioner
from workers.rank.preparation.loading import explaining_errors
from workers.wire.protocol import Work

MIN_RUNS, MAX_RUNS, TIMING_SECONDS = 2, 20, 3.0


class BlockProfiler:
    """A traced program. Raises ProgramError if the build fails."""

    def __init__(self, work: Work) -> None:
        with explaining_errors(Path(work.code)):
            partitioner = BlockPartitioner(work, aligned_zeros)
        self._program, self.memory = partitioner.program, partitioner.memory
        traced = self._program.traced
        self.run: Callable[[], TracingPass] = partial(run_trace, self._program.blocks, traced.batch, traced.weights)
        """Runs one block of each kind."""

    def measure_blocks(self) -> tuple[BlockProfile, float]:
        """Return the profile with each call's median time, and the seconds that one trace takes."""
        profile, began = self.memory.profile, time.monotonic()
        runs = [[call.seconds for call in profile.trace.calls]]
        while len(runs) <= MIN_RUNS or (len(runs) <= MAX_RUNS and time.monotonic() < began + TIMING_SECONDS):
            runs.append(self.run().seconds)
        calls = tuple(
            replace(call, seconds=median(each)) for call, *each in zip(profile.trace.calls, *runs, strict=True)
        )
        return replace(profile, trace=replace(profile.trace, calls=calls)), (time.monotonic() - began) / (len(runs) - 1)

    def measure_update(self) -> float:
        """Return the seconds of an optimizer step over all weights."""
        return time_update(self._program.optimizers)
