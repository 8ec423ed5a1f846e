"""Supervision of MindSpore's scheduler process, a child of rank 0.

It has the rank's process group and marker, so the host cleans it up with the rank.

Accelerators use the scheduler, because MindSpore documents its faster TCP store for PyNative mode only. Rank 0 starts
the scheduler at its first `init()`, because an early one would time out.

Ranks never unregister from the scheduler, because MindSpore can crash with SIGSEGV while it closes that connection on a
busy node. The scheduler therefore ends with rank 0 and ignores `MS_NODE_TIMEOUT`; the controller detects lost ranks.
"""

import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future

import psutil

from workers.common import entry_points
from workers.common.messages.reason import Reason
from workers.compute.script.errors import RendezvousFailed

POLL_SECONDS = 0.05
WATCHDOG = 'read -r _; echo "$0" >&2; kill -KILL "$PPID"'
"""A shell program that waits for the end of its input, then prints a message and kills its parent."""


class SchedulerProcess:
    """A running scheduler process. `on_failure` is called from another thread if it exits with an error."""

    def __init__(self, environment: Mapping[str, str], on_failure: Callable[[Reason], None]) -> None:
        self._environment = environment
        self._on_failure = on_failure
        self._address = f"{environment['MS_SCHED_HOST']}:{environment['MS_SCHED_PORT']}"
        self._is_listening = False
        self._lifeline, writing = os.pipe()
        started: Future[subprocess.Popen[bytes]] = Future()
        # The parent-death signal follows the starting thread, which must therefore outlive the process.
        threading.Thread(target=self._supervise, args=(started, writing), name="scheduler", daemon=True).start()
        self._process = started.result()

    def _supervise(self, started: "Future[subprocess.Popen[bytes]]", lifeline: int) -> None:
        command = [sys.executable, "-P", str(entry_points.SCRIPT_SCHEDULER.file), str(os.getpid())]
        try:
            process = subprocess.Popen(command, env=self._environment, stdin=subprocess.DEVNULL, pass_fds=[lifeline])
        except OSError as error:
            started.set_exception(RendezvousFailed(Reason.of("script_init_failed", why=error)))
            return
        finally:
            os.close(lifeline)
        started.set_result(process)
        if code := process.wait():
            self._on_failure(self._explain_exit(code))

    def _explain_exit(self, code: int) -> Reason:
        how = Reason.of("by_signal", number=-code) if code < 0 else Reason.of("by_code", number=code)
        if self._is_listening:
            return Reason.of("script_scheduler_exited", how=how)
        return Reason.of("script_scheduler_not_started", address=self._address, how=how)

    def is_listening(self) -> bool:
        """Return whether this process listens. A test connection could reach another owner of the port."""
        with contextlib.suppress(psutil.NoSuchProcess):
            sockets = psutil.Process(self._process.pid).net_connections("tcp")
            self._is_listening |= any(item.status == psutil.CONN_LISTEN for item in sockets)
        return self._is_listening

    def wait_until_listening(self, deadline: float) -> None:
        """Raise RendezvousFailed unless the scheduler listens by the monotonic time `deadline`."""
        while not self.is_listening():
            if time.monotonic() > deadline:
                raise RendezvousFailed(Reason.of("script_scheduler_timeout", address=self._address))
            time.sleep(POLL_SECONDS)

    @contextlib.contextmanager
    def guard_native_call(self) -> Iterator[None]:
        """Kill this rank if the scheduler exits during a call that holds the GIL, when no thread can report it."""
        command = ["/bin/sh", "-c", WATCHDOG, Reason.of("script_scheduler_exited_in_init")]
        with subprocess.Popen(command, stdin=self._lifeline) as watchdog:
            try:
                yield
            finally:
                watchdog.kill()
