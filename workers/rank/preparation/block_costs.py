"""Cost profile of a program in blocks or eager mode. It repeats the startup trace, and allocates no weights.

A rank with an accelerator measures the profile at startup, because `layout: auto` may be requested later, when the
device has no free memory for a second process.
"""

# ruff: noqa: E402
from workers.rank.late_imports import require_same_release

require_same_release()  # before the other imports, which could fail

import logging
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from statistics import median

import msgspec

from workers.common.errors import StorageError
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.costs import Survey
from workers.common.wire.protocol import Work
from workers.compute.blocks.construction import BlockProgram
from workers.compute.blocks.tracing import TracingPass, run_trace
from workers.compute.device.faults import is_hardware_fault
from workers.compute.optimizers.eager.probe import time_update
from workers.memory.costs import tabulate_costs
from workers.memory.estimate import BlockProfile
from workers.memory.fitting import get_max_tensor_degree
from workers.rank.preparation.machine_costs import Slowdown, complete_profile
from workers.rank.preparation.memory import MemoryPlanner

MIN_RUNS = 2
MAX_RUNS = 20
TIMING_SECONDS = 3.0
MAX_CONTENDED_SECONDS = 0.3
"""The longest trace for which CPU contention is measured, which takes dozens of runs."""

Run = Callable[[], TracingPass]
log = logging.getLogger(__name__)


def profile_blocks(
    program: BlockProgram, memory: MemoryPlanner, contend: Callable[[Run], Slowdown] = lambda run: ()
) -> Survey:
    """Time a traced program's blocks and its optimizer. `contend` times a run while other processes compete."""
    run = partial(run_trace, program.blocks, program.traced.batch, program.traced.weights)
    profile, seconds = _time_blocks(memory.profile, run)
    slowdown = contend(run) if seconds <= MAX_CONTENDED_SECONDS else ()
    cost = tabulate_costs(profile, 1, time_update(program.optimizers), slowdown)
    return Survey(
        cost,
        get_max_tensor_degree(profile.trace),
        None,
        profile.process.resident,
        0.0,
        profile.micro_batches,
        sharding_obstacle=str(memory.sharding_obstacle),
        tensor_obstacle=str(profile.trace.tensor_obstacle),
        blocks=profile.to_json(),
        device_memory=memory.device_bytes,
    )


def store_cost_profile(work: Work, program: BlockProgram, memory: MemoryPlanner) -> None:
    """Profile within a starting rank, unless the job has a profile. Hosts read it when the controller asks."""
    storage = open_storage(work.storage)
    key = survey_key(work.job)
    try:
        if storage.read(key) is None:
            storage.put(key, msgspec.json.encode(complete_profile(profile_blocks(program, memory), work)))
    # Training needs no profile. MindSpore raises RuntimeError if the device has no memory for the measurement.
    except (MemoryError, OSError, RuntimeError, StorageError) as error:
        if is_hardware_fault(error):
            raise
        log.warning("the cost profile was not stored, so `layout: auto` is unavailable: %s", error)


def _time_blocks(profile: BlockProfile, run: Run) -> tuple[BlockProfile, float]:
    """Return the profile with each call's median time, and the seconds that one trace takes."""
    began = time.monotonic()
    deadline = began + TIMING_SECONDS
    runs = [[call.seconds for call in profile.trace.calls]]  # the startup trace
    while len(runs) <= MAX_RUNS:
        if len(runs) > MIN_RUNS and time.monotonic() >= deadline:
            break
        seconds = run().seconds
        runs.append([seconds[call.index] for call in profile.trace.calls])
    calls = tuple(replace(call, seconds=median(each)) for call, *each in zip(profile.trace.calls, *runs, strict=True))
    timed = replace(profile, trace=replace(profile.trace, calls=calls))
    return timed, (time.monotonic() - began) / (len(runs) - 1)
