"""A trial fast-forward to an own loop's first checkpoint, in a spare process, while the rank keeps training.

The user thus learns in the first minutes whether a restart would resume. The process never leaves its private view.
An accelerator has no memory for it, and several ranks would need a second process group.
"""

import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from workers.common import entry_points
from workers.common.messages.codes import Code
from workers.common.messages.compact import compact, expand
from workers.common.wire.forks import FIXED
from workers.numerics.state import Array
from workers.script.attempt import Attempt, Ruling
from workers.script.fast_forward.checkpoints import LoopState
from workers.script.rulings import store_ruling
from workers.snapshot.files import FileTracker

DELAY_SECONDS = 10.0
"""A script that ends sooner has little to lose."""
TIMEOUT_SECONDS = 1800.0
MEMORY_FACTOR = 2
"""The node must have this multiple of the rank's memory free."""
REQUEST = "request"
RESULT = "result"


class Spare:
    """The trial of one attempt. An inconclusive one changes nothing."""

    def __init__(self, attempt: Attempt, tracker: FileTracker, shared: Sequence[Path]) -> None:
        self._attempt = attempt
        self._tracker = tracker
        self._shared = list(map(str, shared))
        self._scratch = Path.cwd()
        self._environment: dict[str, str] = {}
        self._cancelled = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._ruling: Ruling | None = None
        self._problem = ""

    def remember_environment(self) -> None:
        """Note the variables with which the script starts."""
        inherited = os.environ.get("PYTHONPATH", "")
        self._environment = dict(os.environ, PYTHONPATH=os.pathsep.join([FIXED["PYTHONPATH"], inherited]))

    def try_later(self, state: LoopState, arrays: Mapping[str, Array], has_outside_calls: Callable[[], bool]) -> None:
        """Try a checkpoint, unless the script has made calls that a second process would repeat."""
        attempt = self._attempt
        if attempt.work.device == "cpu" and len(attempt.plan.members) == 1:
            arguments = state, arrays, has_outside_calls
            threading.Thread(target=self._try, args=arguments, name="spare", daemon=True).start()

    def cancel(self) -> None:
        """End the trial."""
        self._cancelled.set()
        if self._process is not None and self._process.poll() is None:
            _kill_tree(self._process.pid)

    def poll(self) -> str:
        """Apply the trial's result once there is one. Return why the job would be rerun, or ""."""
        if self._ruling is not None:
            ruling, self._ruling = self._ruling, None
            if ruling != Ruling():
                store_ruling(self._attempt, ruling)
            self._problem = ruling.problem
            if not ruling.problem:
                self._attempt.record_text("resume", expand(compact(Code.HEARD_RESUME_TRIED)))
        return self._problem

    def _try(self, state: LoopState, arrays: Mapping[str, Array], has_outside_calls: Callable[[], bool]) -> None:
        if self._cancelled.wait(DELAY_SECONDS) or has_outside_calls():
            return
        if psutil.virtual_memory().available < MEMORY_FACTOR * psutil.Process().memory_info().rss:
            return
        attempt = self._attempt
        tracker = self._tracker
        is_forced = attempt.work.resume == "muster"
        with tracker.suspended(), suppress(OSError, subprocess.TimeoutExpired):
            folder = Path(tempfile.mkdtemp(prefix="spare-", dir=self._scratch))
            try:
                request = attempt.work.job, attempt.work.script, is_forced, str(tracker.workdir), str(tracker.store)
                with (folder / REQUEST).open("wb") as file:
                    pickle.dump((*request, self._shared, state.encode(), dict(arrays)), file, protocol=5)
                ruling = None if is_forced or attempt.ruling.hides_outputs else self._run(folder, hides_outputs=False)
                if ruling is None or (ruling.problem and not ruling.is_left_alone):
                    ruling = self._run(folder, hides_outputs=True)
                self._ruling = ruling
            finally:
                self.cancel()
                shutil.rmtree(folder, ignore_errors=True)

    def _run(self, folder: Path, *, hides_outputs: bool) -> Ruling | None:
        if self._cancelled.is_set():
            return None
        (folder / RESULT).unlink(missing_ok=True)
        command = [sys.executable, "-P", "-m", entry_points.SPARE_SCRIPT.module, str(folder), str(int(hides_outputs))]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        self._process = subprocess.Popen(command, env=self._environment, cwd=folder, **streams)  # type: ignore[call-overload]
        self._process.wait(TIMEOUT_SECONDS)
        return msgspec.json.decode((folder / RESULT).read_bytes(), type=Ruling) if (folder / RESULT).exists() else None


def _kill_tree(pid: int) -> None:
    with suppress(psutil.Error):
        for process in (*psutil.Process(pid).children(recursive=True), psutil.Process(pid)):
            with suppress(psutil.Error):
                process.send_signal(signal.SIGKILL)
