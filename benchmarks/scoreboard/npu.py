"""The host time of a LoRA layer and the estimated MFU of a default job on the CANN emulator, beside the last release.

`benchmarks.studies.npu` describes the method. The release runs its own emulator and estimator, whichever release the
other rows compare with. For the host time, both trees share one core, so that a change in the machine's speed affects
their CPU times alike. The MFU is the pessimistic estimate for Qwen3-8B with LoRA on 1,000 short chats.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.emulated.counts import measure_defaults, write_chats
from benchmarks.emulated.host import HostTime, Workload, measure_host
from benchmarks.emulated.models import QWEN3
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import LAST_RELEASE, RELEASES
from service.settings import ROOT
from tests.cann.build import build
from tests.migrations.releases import extract_release

RELEASE = f"Muster {LAST_RELEASE}"
COMMIT = RELEASES[LAST_RELEASE]
SCRIPT = ROOT / "benchmarks" / "programs" / "release_npu" / "measure.py"
CHATS = 1000


class Release:
    """The release's source tree."""

    def __init__(self, scratch: Path) -> None:
        self._tree = extract_release(COMMIT, scratch)
        # A copy, because this tree's runs add their emulator's variables to os.environ meanwhile.
        self._environment = os.environ | {"PYTHONPATH": str(self._tree)}
        # A tree that had to compile its emulator would be timed after the other, not beside it.
        build()
        subprocess.check_output([sys.executable, "-m", "tests.cann.build"], cwd=self._tree, env=self._environment)

    def run(self, *arguments: object) -> Any:
        """Return the figure that SCRIPT prints."""
        command = [sys.executable, str(SCRIPT), *map(str, arguments)]
        return json.loads(subprocess.check_output(command, cwd=self._tree, env=self._environment))


def time_hosts(release: Release) -> tuple[HostTime, HostTime]:
    """Return the times of this tree and of the release."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    try:
        with ThreadPoolExecutor(1) as pool:
            theirs = pool.submit(release.run, "host")
            return measure_host(Workload()), HostTime(**theirs.result())
    finally:
        os.sched_setaffinity(0, cores)


def measure(request: Request) -> Iterator[Result]:
    """Time both hosts, and then replay each tree's traces with its own host time."""
    release = Release(request.scratch)
    ours, theirs = time_hosts(release)
    details = {"launch, µs": 1e6 * ours.launch_seconds, "bare operator, µs": 1e6 * ours.bare_seconds}
    details[f"bare operator in {RELEASE}, µs"] = 1e6 * theirs.bare_seconds
    yield Result("npu-host", [1e3 * ours.layer_seconds], {RELEASE: [1e3 * theirs.layer_seconds]}, details=details)
    if "npu-mfu" not in request.rows:
        return
    data = write_chats(request.scratch, QWEN3, CHATS)
    with ThreadPoolExecutor(1) as pool:
        released = pool.submit(release.run, "mfu", data, theirs.launch_seconds)
        measured = measure_defaults(QWEN3, data)
    lowest, highest = measured.estimate_mfu()
    details = {"optimistic MFU, %": highest, "tokens per step": measured.step_tokens}
    yield Result("npu-mfu", [lowest], {RELEASE: [released.result()]}, details=details)
