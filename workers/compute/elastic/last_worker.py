"""A second start of an elastic script, as its last worker. It shows whether the script divides its data itself.

If a source has no `num_shards`, the script may divide the data itself, so each rank also runs it as the last worker,
and compares the samples. An integer attribute of a Python sampler that grows with the rank is set for each worker. Any
other difference is refused.
"""

import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from workers.common import entry_points
from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.protocol import Work
from workers.compute.device.convolutions import select_convolutions
from workers.compute.device.runtime import choose_device
from workers.compute.elastic.interception import TrainCall
from workers.compute.loading.context import prepare_adoption
from workers.data.script_data import WorkerSummary, summarize_worker

Runner = Callable[..., tuple[object, object, object, TrainCall]]
"""Runs a script up to its training call. It must be a module's function, because it is pickled."""
MIN_TIMEOUT_SECONDS = 300
TIMEOUT_STARTS = 5
"""The last worker may take this many times as long as worker 0."""


class LastWorker:
    """Create it before worker 0 runs, which changes the process's environment and working directory."""

    def __init__(self, work: Work, run: Runner) -> None:
        self._work = work
        self._request = pickle.dumps((run, work))
        """Pickled now, because Muster's modules get other names if the script has a module named `workers`."""
        self._environment = dict(os.environ)
        self._folder = Path.cwd()
        self._began = time.monotonic()

    def summarize(self, workspace: Path) -> WorkerSummary:
        """Run the script with a copy of worker 0's files, since it may wait for them. `workspace` is their root.

        A script that knows nothing of workers may instead fail on them, as `os.mkdir` does. It then runs without them.
        """
        timeout = max(MIN_TIMEOUT_SECONDS, TIMEOUT_STARTS * (time.monotonic() - self._began))
        found = self._start(workspace, timeout)
        if isinstance(found, WorkerSummary):
            return found
        if kind_of(found) != Code.ELASTIC_LAST_TIMEOUT and isinstance(
            again := self._start(None, timeout), WorkerSummary
        ):
            return again
        raise ProgramError(Reason.of("elastic_last_worker", worker=self._work.shards - 1, why=found))

    def _start(self, original: Path | None, timeout: float) -> WorkerSummary | str:
        """Return the summary, or why there is none."""
        request = self._request + pickle.dumps(original)
        command = [sys.executable, "-m", entry_points.LAST_WORKER.module]
        with tempfile.TemporaryDirectory(prefix="last-", dir=self._folder, ignore_cleanup_errors=True) as folder:
            answer = Path(folder, "answer")
            with Path(folder, "log").open("wb") as log:
                options = {"cwd": folder, "env": self._environment, "stdout": log, "stderr": log, "timeout": timeout}
                try:
                    status = subprocess.run(command, input=request, check=False, **options)  # type: ignore[call-overload]
                    why = Reason.of("elastic_last_exit", status=status.returncode)
                except subprocess.TimeoutExpired:
                    why = Reason.of(Code.ELASTIC_LAST_TIMEOUT, seconds=round(timeout))
            return pickle.loads(answer.read_bytes()) if answer.exists() else why


def _answer_request() -> None:
    answer = Path("answer").absolute()
    run, work = pickle.load(sys.stdin.buffer)
    original = pickle.load(sys.stdin.buffer)
    choose_device(1)
    select_convolutions(work)  # the script may compute its data with convolutions
    prepare_adoption(work)
    found: WorkerSummary | str
    try:
        *_, call = run(work, is_reference=True, worker=work.shards - 1, original=original)
        found = summarize_worker(call.arguments["train_dataset"], work.shards - 1)
    except ProgramError as error:
        found = str(error)
    answer.write_bytes(pickle.dumps(found))
    os._exit(0)  # the script's thread still waits in its call


if __name__ == "__main__":
    _answer_request()
