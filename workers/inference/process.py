"""Supervision of the process that completes a job's evaluation prompts. It cannot change or crash the rank."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from workers.common import entry_points
from workers.common.messages.reason import NOTHING, Json, Reason
from workers.common.processes import running_child
from workers.common.wire.protocol import Work, encode
from workers.conformance.process import create_cpu_environment, measure_spare_memory

RESULT_FILE = "answers.json"
MAX_SECONDS = 600
POLL_SECONDS = 0.1


class CompletionRequest(msgspec.Struct, frozen=True):
    """The step whose checkpoint completes a file of prompts."""

    work: Work
    step: int
    prompts: str


def generate_completions(request: CompletionRequest, poll: Callable[[], object]) -> tuple[list[Json], Reason]:
    """Return the finished completions, and why any are missing. `poll` is polled, and may raise to abort."""
    with tempfile.TemporaryDirectory(prefix="answers-", dir=".") as name:
        command = [sys.executable, "-P", "-m", entry_points.INFERENCE.module, os.path.abspath(name)]
        with running_child(command, encode(request), env=create_cpu_environment() | {"GLOG_v": "3"}) as run:
            why = _watch(run, poll)
        path = Path(name, RESULT_FILE)
        completions, *error = json.loads(path.read_bytes()) if path.exists() else ([], "")
    return completions, Reason(*error) or why


def write_result(folder: Path, completions: list[Json], error: Reason = NOTHING) -> None:
    """Replace the result atomically, because the process may be killed at any time."""
    partial = folder / f"{RESULT_FILE}.partial"
    partial.write_text(json.dumps([completions, error, error.parts]))
    partial.replace(folder / RESULT_FILE)


def _watch(run: "subprocess.Popen[bytes]", poll: Callable[[], object]) -> Reason:
    """Wait until the process ends or exceeds a limit, and return what went wrong."""
    deadline = time.monotonic() + MAX_SECONDS
    while run.poll() is None:
        if not measure_spare_memory():
            return Reason.of("answers_no_memory")
        if time.monotonic() > deadline:
            return Reason.of("answers_timeout", seconds=MAX_SECONDS)
        poll()
        time.sleep(POLL_SECONDS)
    if not run.returncode:
        return NOTHING
    return Reason.of("answers_killed" if run.returncode == -signal.SIGKILL else "answers_failed")
