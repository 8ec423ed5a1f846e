"""The CPU time and memory of the conformance check's reference process, for a correct LoRA job at full width.

An emulated rank plans the check and records its first steps. The emulator skips the large kernels, so the recorded
values mean nothing. The reference still loads the weights and runs each chosen block, the head and the updates, but it
takes every norm and every weight's digest for zero. That leaves out only the perturbed runs that follow a difference.
The weights are zeros from a sparse file, so no disk is read. The rank's time for recording is not measured.
tests/conformance/test_blocks.py compares real values at a narrow width.
"""

import os
import shutil
import time
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

from benchmarks.emulated.models import QWEN3, Model
from benchmarks.emulated.training import DEVICE_BYTES, SHARED_PLACEHOLDERS, ShapesOnlyRun, build_spec
from benchmarks.report import Json
from tests.cann.node import create_node
from workers.common.local_spec import read_spec, validate, work_of
from workers.common.messages.reason import kinds_in
from workers.common.storage.folder import FolderStorage
from workers.common.wire.forks import FIXED
from workers.common.wire.reports import Verdict
from workers.conformance import process
from workers.conformance.recordings import list_recordings, read_recording
from workers.recipes.finetune import FOLDER as PROGRAM

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
MAX_SECONDS = 300
MAX_BYTES = 8e9
POLL_SECONDS = 0.1
COMPARED = {"conformance_passed_blocks", "conformance_head_agrees", "conformance_updates_agree"}
WITHOUT_VALUES = """
import sys, threading, numpy
from workers.conformance import recordings
recordings.digest_elements = lambda sample, **options: 0
if "workers.rank.session" in sys.modules:
    sys.modules["workers.conformance.checker"].check_recording = lambda *arguments: threading.Event().wait()
else:
    sys.modules["workers.conformance.reference.passes"].digest_elements = recordings.digest_elements
    numpy.linalg.norm = lambda values: 0.0
"""
"""Also keeps the rank from starting the reference process, which the test measures after the rank has ended."""


@dataclass
class Usage:
    """The CPU time of the reference process and its child, and their largest resident set."""

    seconds: float = 0.0
    peak_bytes: int = 0


def record(folder: Path, model: Model, length: int) -> Json:
    """Run a job until it has stored its recording, and return its spec."""
    node = create_node(folder, 1, memory_gib=DEVICE_BYTES / 2**30, shapes_only=True, tracing=False)
    settings = {"conformance": "on", "recompute": "all", "shards": 1, "steps": 100}
    spec = read_spec(PROGRAM) | build_spec(folder, model, length, 1, settings)
    code = shutil.copytree(PROGRAM, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
    with (code / "program.py").open("a", encoding="utf-8") as file:
        file.write(SHARED_PLACEHOLDERS + WITHOUT_VALUES)
    with patch.dict(os.environ, node.variables):
        run = ShapesOnlyRun(spec, code, 1, folder / "scratch")
        try:
            run.add()
            run.wait_all(("ready",))
            run.send_plan(1)
            while not list_recordings(FolderStorage(folder / "scratch/storage"), "local"):
                run.wait_all(("training",), 1)  # raises a failure
                time.sleep(POLL_SECONDS)
        finally:
            run.end()
    return spec


def check(folder: Path, spec: Json) -> tuple[Verdict, Usage]:
    """Check a recording as its leader would on a node with MAX_BYTES to spare."""
    storage = FolderStorage(folder / "scratch/storage")
    [recording] = list_recordings(storage, "local")
    work = work_of(validate(spec), folder / "code", 0, str(folder / "scratch/storage"))
    usage = Usage()
    measure = process._measure_usage

    def measure_and_note(reference: psutil.Process) -> tuple[int, float]:
        used, seconds = measure(reference)
        usage.seconds = max(usage.seconds, seconds)
        status = process.read_counters(Path(f"/proc/{reference.pid}/status"))
        usage.peak_bytes = max(usage.peak_bytes, used, status.get("VmHWM", 0))
        return used, seconds

    replaced = {"_measure_usage": measure_and_note, "measure_spare_memory": lambda: int(MAX_BYTES)}
    replaced["MAX_ACCELERATOR_SECONDS"] = process.MAX_SECONDS  # the limit is in CPU time
    with chdir(folder), patch.dict(os.environ, FIXED), patch.multiple(process, **replaced):
        return process.check_recording(work, recording, read_recording(storage, recording)), usage


def test_qwen3_8b_is_checked_within_five_cpu_minutes_and_8_gb(tmp_path):
    verdict, usage = check(tmp_path, record(tmp_path, QWEN3, 4096))
    assert verdict.outcome == "passed", verdict.text
    assert kinds_in(verdict.reason) >= COMPARED
    assert 0 < usage.seconds <= MAX_SECONDS
    assert 0 < usage.peak_bytes <= MAX_BYTES
