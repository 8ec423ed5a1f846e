"""The parts of a cost profile that describe the machine and the job's settings, rather than its network."""

import timeit
from collections.abc import Callable

import msgspec
import numpy as np
import psutil

from workers.common.wire.costs import Survey
from workers.common.wire.protocol import Work
from workers.memory.system import read_node_memory

RUNS = 7
COPY_BYTES = 1 << 25
"""Buffer size in bytes for measuring intra-node copy bandwidth."""
Slowdown = tuple[tuple[float, float], ...]
"""Pairs of ranks per core and slowdown factor."""


def complete_profile(profile: Survey, work: Work, cores: int = 0) -> Survey:
    """Add the machine's memory and bandwidth, and the job's settings. `cores` is 0 without measured contention."""
    source = np.ones(COPY_BYTES, np.uint8)
    target = np.empty(COPY_BYTES, np.uint8)
    return msgspec.structs.replace(
        profile,
        copied=COPY_BYTES / time_fastest(lambda: np.copyto(target, source)),
        cores=cores,
        pause=work.pace_seconds,
        memory=min(int(psutil.virtual_memory().total), read_node_memory()),
        limit=profile.device_memory or work.memory.limit,
        has_half_gradients=work.precision.gradients == "bf16",
        has_one_bit_gradients=work.precision.is_one_bit,
        has_half_activations=work.precision.activations == "fp16",
    )


def time_fastest(run: Callable[[], object]) -> float:
    """Return the minimum duration after two warmup runs, which excludes compilation and interference."""
    return min(timeit.repeat(run, number=1, repeat=2 + RUNS)[2:])
