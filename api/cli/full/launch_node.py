"""What all nodes of `muster launch` have in common: a supervisor, and the signals and the time limit that stop it."""

import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from api.cli.full.starting import measure_log
from api.connection import NotReachable
from service.install import lifetime
from service.install.allocation import Allocation
from service.install.crash_logs import describe_crash_loop, read_last_error
from service.settings import Settings

UNFINISHED = 75
"""The exit code if another allocation will get further. It is EX_TEMPFAIL of sysexits.h."""
POLL_SECONDS = 0.2
STOP_SIGNALS = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
"""Batch scripts for Lightning and submitit ask Slurm for the last two ahead of the time limit."""


class StopRequest:
    """Records the STOP_SIGNALS. `at` is the Unix time at which the job must stop anyway."""

    def __init__(self, at: float | None) -> None:
        self._at = at
        self.is_signalled = False
        self.is_urgent = False
        """Whether Ctrl-C has interrupted the shutdown."""
        for number in STOP_SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                signal.signal(number, self._record)

    def _record(self, number: int, _: object) -> None:
        self.is_urgent |= self.is_due and number == signal.SIGINT
        self.is_signalled = True

    @property
    def is_due(self) -> bool:
        """Whether the node must stop."""
        return self.is_signalled or (self._at is not None and time.time() >= self._at)

    @property
    def cause(self) -> str:
        """Why the node must stop, once it is due."""
        return "received a signal" if self.is_signalled else "the time limit is near"


@dataclass(slots=True)
class Node:
    """One node of an allocation. `settings` name the shared home directory."""

    settings: Settings
    allocation: Allocation
    rendezvous: Path
    stop: StopRequest
    supervisor: subprocess.Popen[bytes] | None = None
    log: Path = Path()
    log_offset: int = 0

    @contextmanager
    def supervising(self, settings: Settings, *parts: str) -> Iterator[None]:
        """Run service components for the duration of the block. To save the job, call `stop_gracefully` in it."""
        self.log = settings.logs.resolve() / "supervisor.log"
        self.log_offset = measure_log(settings)
        self.supervisor = lifetime.start_attached(settings.home, lifetime.SAVE_OPTION, "--parts", *parts)
        try:
            yield
        finally:
            while self.supervisor.poll() is None:
                self.supervisor.send_signal(signal.SIGINT)  # the second one ends its wait for the ranks
                time.sleep(POLL_SECONDS)

    def stop_gracefully(self, unless: Callable[[], bool] = bool) -> None:
        """Wait while the supervisor lets the ranks save or leave, and then stops its components."""
        if self.supervisor is None:
            return
        self.supervisor.terminate()
        while self.supervisor.poll() is None and not (self.stop.is_urgent or unless()):
            time.sleep(POLL_SECONDS)

    def check_supervisor(self, *, is_starting: bool = False) -> None:
        """Raise NotReachable if the supervisor has exited or, during the startup, a component keeps exiting."""
        if self.supervisor is None:
            return
        why = describe_crash_loop(self.log, self.log_offset) if is_starting else ""
        if self.supervisor.poll() is not None:
            time.sleep(POLL_SECONDS)  # a signal to every process may reach this one last
            why = f"the supervisor exited: {read_last_error(self.log)}"
        if why and not self.stop.is_due:
            raise NotReachable(f"{why}\nlogs: {self.log.parent}")
