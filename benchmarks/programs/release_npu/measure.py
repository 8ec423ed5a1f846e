"""Prints a figure of the last release on the emulator. It runs in that release's tree, and imports its modules."""

import json
import sys
from dataclasses import asdict
from pathlib import Path

from benchmarks.emulated.counts import measure_defaults
from benchmarks.emulated.estimate import list_assumptions
from benchmarks.emulated.host import Workload, measure_host
from benchmarks.emulated.models import QWEN3


def time_host():
    return asdict(measure_host(Workload()))


def estimate_mfu(data, launch_seconds):
    _, pessimistic = list_assumptions(float(launch_seconds))
    return measure_defaults(QWEN3, Path(data))._compute_mfu(pessimistic)


print(json.dumps({"host": time_host, "mfu": estimate_mfu}[sys.argv[1]](*sys.argv[2:])))
