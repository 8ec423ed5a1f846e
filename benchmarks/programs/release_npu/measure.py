"""Prints a figure of release 0.5.0 on the emulator. It runs in that release's tree, and imports its modules."""

import json
import sys
from dataclasses import asdict

from benchmarks.emulated.counts import measure
from benchmarks.emulated.estimate import estimate_seconds, list_assumptions
from benchmarks.emulated.host import Workload, measure_host
from benchmarks.emulated.models import QWEN3


def time_host():
    return asdict(measure_host(Workload()))


def estimate_mfu(data, launch_seconds):
    """The release's default step has four micro-batches of one chat, and it does not pack 1,000 chats."""
    measured = measure(QWEN3, range(64, 193), shards=4, shard_batch=1, params={"data": data})
    _, pessimistic = list_assumptions(float(launch_seconds))
    return measured.compute_mfu(measured.extrapolate(lambda run: estimate_seconds(run.steps, pessimistic)))


print(json.dumps({"host": time_host, "mfu": estimate_mfu}[sys.argv[1]](*sys.argv[2:])))
