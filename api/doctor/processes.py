"""Child processes of the acceptance run, which the kernel terminates even if the run itself is killed."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

from api.client import Client
from api.doctor.errors import CheckFailed
from service.install import lifetime
from service.install.crash_logs import describe_crash_loop
from service.install.home import prepare
from service.settings import Settings
from workers.common import entry_points
from workers.common.processes import end_with_parent

START_TIMEOUT_SECONDS = 180.0
STOP_TIMEOUT_SECONDS = 60.0
LOG_LINES = 15
LINE_CHARACTERS = 320


def run_module(argv: Sequence[str], env: Mapping[str, str], cwd: Path, timeout: float) -> tuple[int, str, str]:
    """Run a Python module, and return its exit code, output and error output. Kills it after `timeout` seconds.

    After Ctrl-C, the exception's note has the output so far, which shows where the module hung.
    """
    with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
        process = _start_module(argv, env, cwd, stdout=output, stderr=errors)
        try:
            return process.wait(timeout), _read_file(output), _read_file(errors)
        except subprocess.TimeoutExpired:
            return -signal.SIGKILL, _read_file(output), f"{_read_file(errors)}\ntimed out after {timeout:g} s"
        except KeyboardInterrupt as error:
            error.add_note(_read_file(output) + _read_file(errors))
            raise
        finally:
            _kill_group(process.pid)
            with contextlib.suppress(subprocess.TimeoutExpired):  # a process that a driver blocks survives SIGKILL
                process.wait(STOP_TIMEOUT_SECONDS)


def _read_file(file: IO[str]) -> str:
    file.seek(0)
    return file.read()


def _start_module(argv: Sequence[str], env: Mapping[str, str], cwd: Path, **streams: Any) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-P", "-m", *argv],
        env=env,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        start_new_session=True,
        preexec_fn=lambda: end_with_parent(signal.SIGTERM),
        **streams,
    )


def _kill_group(leader: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


class PrivateService:
    """A Muster service with its own home directory, Ray cluster and loopback ports."""

    def __init__(self, settings: Settings, env: Mapping[str, str]) -> None:
        self.settings = prepare(settings)
        self.tokens = [path.read_text().strip() for path in settings.home.glob("*.token")]
        self._log = settings.logs / "supervisor.log"
        settings.logs.mkdir()
        self.client = Client.of_home(settings.home)
        with self._log.open("ab") as log:
            argv = [entry_points.SERVICE.module, "supervisor", "--home", str(settings.home)]
            self._supervisor = _start_module(argv, env, settings.home, stdout=log, stderr=log)

    def wait_ready(self) -> None:
        """Wait until the service accepts jobs. Raises CheckFailed."""

        def is_ready() -> bool:
            if why := describe_crash_loop(self._log, 0):
                raise CheckFailed(why, self.read_logs())
            if self._supervisor.poll() is not None:
                raise CheckFailed(f"the supervisor exited with code {self._supervisor.returncode}", self.read_logs())
            return self.client.is_ready() and bool(self.client.nodes())

        if not lifetime.wait_until(is_ready, START_TIMEOUT_SECONDS):
            raise CheckFailed(f"the service is not ready after {START_TIMEOUT_SECONDS:g} s", self.read_logs())

    def read_logs(self) -> str:
        """Return the last lines of each component's log."""
        tails = {path.name: path.read_text(errors="replace").splitlines() for path in self.settings.logs.glob("*.log")}
        lines = (f"{name}: {line}" for name in sorted(tails) for line in tails[name][-LOG_LINES:])
        return "\n".join(textwrap.shorten(line, LINE_CHARACTERS) for line in lines)  # half a secret would not be masked

    def stop(self) -> None:
        """Stop the service and its ranks. Raises CheckFailed if the supervisor does not exit."""
        self.client.close()
        self._supervisor.terminate()
        try:
            self._supervisor.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired as error:
            text = f"the supervisor (process {self._supervisor.pid}) did not exit; a device driver may block a rank"
            raise CheckFailed(text, self.read_logs()) from error
