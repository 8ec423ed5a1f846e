"""A trial fast-forward to an own loop's first checkpoint, in a spare process, while the rank keeps training.

The user thus learns in the first minutes whether a restart would resume. The process never leaves its private view.
An accelerator has no memory for it. Several ranks start one spare process each, and these form their own process group.
The threads that supervise them exchange messages only through the loop, between two steps.
"""

import os
import pickle
import queue
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import numpy as np
import psutil

from workers.common import entry_points
from workers.common.messages.codes import Code
from workers.common.messages.compact import compact, expand
from workers.common.wire.forks import FIXED
from workers.numerics.state import Array
from workers.script.agreement import Gather, agree_on_reason
from workers.script.attempt import Attempt, Ruling
from workers.script.fast_forward.checkpoints import LoopState
from workers.script.rank_environment import list_nodes
from workers.script.rendezvous import reserve_port, uses_store
from workers.script.rulings import store_ruling
from workers.snapshot.files import FileTracker

DELAY_SECONDS = 10.0
"""A script that ends sooner has little to lose."""
TIMEOUT_SECONDS = 1800.0
POLL_SECONDS = 0.5
MEMORY_FACTOR = 2
"""The node must have this multiple of its ranks' memory free."""
REQUEST = "request"
RESULT = "result"


class _Inconclusive(Exception):
    """The trial has ended without a result on some rank."""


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
        self._is_alone = len(attempt.plan.members) == 1
        self._has_started = False
        self._message: tuple[Array, str, Ruling | None] | None = None
        self._replies: queue.SimpleQueue[tuple[Array, str] | None] = queue.SimpleQueue()

    def remember_environment(self) -> None:
        """Note the variables with which the script starts."""
        inherited = os.environ.get("PYTHONPATH", "")
        self._environment = dict(os.environ, PYTHONPATH=os.pathsep.join([FIXED["PYTHONPATH"], inherited]))

    def try_later(self, state: LoopState, arrays: Mapping[str, Array], has_outside_calls: Callable[[], bool]) -> None:
        """Try a checkpoint, unless the script has made calls that a second process would repeat."""
        attempt = self._attempt
        if attempt.work.device == "cpu" and (self._is_alone or uses_store(self._environment)):
            self._has_started = True
            arguments = state, arrays, has_outside_calls
            threading.Thread(target=self._try, args=arguments, name="spare", daemon=True).start()

    def cancel(self) -> None:
        """End the trial."""
        self._cancelled.set()
        self._replies.put(None)
        if self._process is not None and self._process.poll() is None:
            _kill_tree(self._process.pid)

    def poll(self) -> str:
        """Apply the trial's result once there is one. Return why the job would be rerun, or ""."""
        if self._ruling is not None:
            ruling = self._ruling
            self._ruling = None
            if ruling != Ruling():
                store_ruling(self._attempt, ruling)
            self._problem = ruling.problem
            if not ruling.problem and self._attempt.rank == 0:
                self._attempt.record_text("resume", expand(compact(Code.HEARD_RESUME_TRIED)))
        return self._problem

    @property
    def has_message(self) -> bool:
        """Whether this rank waits for `exchange`."""
        return self._message is not None and not self._is_alone

    def exchange(self, gather: Gather) -> None:
        """Deliver the threads' messages if each has one. All ranks must call this at the same step."""
        message = self._message
        is_over = self._cancelled.is_set() or not self._has_started
        is_over, is_early = gather(np.array([is_over, message is None], np.float32)).max(axis=0)
        if is_over:
            self._message = None
            self.cancel()
        elif message is not None and not is_early:
            values, reason, ruling = message
            reply = gather(values).T, agree_on_reason(reason, gather)
            self._message = None
            self._ruling = ruling
            self._replies.put(reply)

    def _share(self, *values: float, reason: str = "", ruling: Ruling | None = None) -> tuple[Array, str]:
        """Wait for all ranks' values, one row per argument, and the first reason. `ruling` applies from that step."""
        self._message = np.array(values, np.float32), reason, ruling
        if self._is_alone:
            self.exchange(lambda own: own[None])
        if (reply := self._replies.get(timeout=TIMEOUT_SECONDS)) is None:
            raise _Inconclusive
        return reply

    def _can_start(self, has_outside_calls: Callable[[], bool]) -> bool:
        nodes = np.array(list_nodes(self._attempt.plan))
        (sizes,), _ = self._share(psutil.Process().memory_info().rss)
        needed = MEMORY_FACTOR * sizes[nodes == nodes[self._attempt.rank]].sum()
        return not self._share(has_outside_calls(), psutil.virtual_memory().available < needed)[0].any()

    def _try(self, state: LoopState, arrays: Mapping[str, Array], has_outside_calls: Callable[[], bool]) -> None:
        if self._cancelled.wait(DELAY_SECONDS):
            return
        attempt = self._attempt
        tracker = self._tracker
        is_forced = attempt.work.resume == "muster"
        with tracker.suspended(), suppress(OSError, queue.Empty, _Inconclusive), ExitStack() as cleanup:
            cleanup.callback(self.cancel)
            if not self._can_start(has_outside_calls):
                return
            folder = Path(tempfile.mkdtemp(prefix="spare-", dir=self._scratch))
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
            request = attempt.work.job, attempt.work.script, is_forced, str(tracker.workdir), str(tracker.store)
            with (folder / REQUEST).open("wb") as file:
                pickle.dump((*request, self._shared, state.encode(), dict(arrays)), file, protocol=5)
            ruling = None if is_forced or attempt.ruling.hides_outputs else self._run(folder, hides_outputs=False)
            if ruling is None or (ruling.problem and not ruling.is_left_alone):
                ruling = self._run(folder, hides_outputs=True)
            self._share(0, ruling=ruling)

    def _run(self, folder: Path, *, hides_outputs: bool) -> Ruling | None:
        (folder / RESULT).unlink(missing_ok=True)
        arguments = str(folder), str(int(hides_outputs)), str(os.getpid())
        command = [sys.executable, "-P", "-m", entry_points.SPARE_SCRIPT.module, *arguments]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        with reserve_port(self._attempt.work.listen) as reservation:
            (ports,), _ = self._share(reservation.getsockname()[1])
            environment = self._environment | {"MS_SCHED_PORT": str(int(ports[0]))}
            process = subprocess.Popen(command, env=environment, cwd=folder, **streams)  # type: ignore[call-overload]
            self._process = process
            try:
                return self._agree_on_result(process, folder / RESULT, hides_outputs=hides_outputs)
            finally:
                if process.poll() is None:
                    _kill_tree(process.pid)
                process.wait()

    def _agree_on_result(self, process: "subprocess.Popen[bytes]", path: Path, *, hides_outputs: bool) -> Ruling | None:
        """Wait until all spare processes have succeeded, or one has not: the others may wait for it forever."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self._cancelled.wait(POLL_SECONDS) and time.monotonic() < deadline and process.poll() is None:
            is_done = path.exists()
            own = msgspec.json.decode(path.read_bytes(), type=Ruling | None) if is_done else Ruling()
            found = own or Ruling()
            flags, problem = self._share(is_done, own is None, found.is_left_alone, reason=found.problem)
            done, unknown, left_alone = flags
            if done.all() or unknown.any() or problem:
                # A lost peer would also explain a mismatch, so the result counts only if all are still alive.
                reason = found.problem if found.is_left_alone else ""
                exited, own_resume = self._share(process.poll() is not None, reason=reason)
                if exited.any():
                    break
                if problem:
                    return Ruling(own_resume or problem, is_left_alone=bool(left_alone.any()))
                return None if unknown.any() else Ruling(hides_outputs=hides_outputs)
        raise _Inconclusive


def _kill_tree(pid: int) -> None:
    with suppress(psutil.Error):
        for process in (*psutil.Process(pid).children(recursive=True), psutil.Process(pid)):
            with suppress(psutil.Error):
                process.send_signal(signal.SIGKILL)
