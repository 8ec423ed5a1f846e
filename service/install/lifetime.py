"""Starting, locating and stopping the supervisor process."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from service.install.commands import build_python_path
from service.settings import Settings, is_same_file
from workers.common import entry_points
from workers.common.processes import end_with_parent
from workers.common.storage.config import CONFIG_FILE, KEY_VARIABLES

HEARTBEAT_TIMEOUT_SECONDS = 30.0
"""Longer than a controller failover."""
EXEC_SECONDS = 60.0
STOP_SECONDS = 40.0
SAVE_OPTION = "--save-jobs"
SAVE_SECONDS = 600.0
"""Timeout of the last checkpoints, in seconds. A job's `limits.stop` or the platform's SIGKILL usually comes first."""
DATABASE_VARIABLE = "MUSTER_DATABASE_URL"
CLI_CREDENTIALS = ("MUSTER_TOKEN", DATABASE_VARIABLE)
"""Variables that only the CLI reads. The service processes do not inherit them."""


def is_serving(settings: Settings) -> bool:
    """Return whether `muster serve` runs this installation on any machine, by the controller's heartbeat file."""
    if settings.is_one_machine and (settings.home / "supervisor.pid").exists():
        return False  # The heartbeat is that of `muster up`, for which pid_of is exact.
    try:
        return time.time() - settings.beat.stat().st_mtime < HEARTBEAT_TIMEOUT_SECONDS
    except FileNotFoundError:
        return False


def pid_of(home: Path) -> int | None:
    """Return the process id of a home folder's supervisor, or None if it is not running."""
    try:
        pid = int((home / "supervisor.pid").read_text())
        command = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except (OSError, ValueError):
        return None
    if b"supervisor" not in command:
        return None
    # The working directory follows a home directory that is moved while it is in use.
    folder = Path(f"/proc/{pid}/cwd")
    is_own = is_same_file(folder, home) if os.path.exists(folder) else str(home).encode() in command
    return pid if is_own else None


def start_detached(home: Path, *arguments: str) -> int:
    """Start a supervisor in the background; return its process id. `arguments` are appended to its command line."""
    supervisor = _start_supervisor(home, arguments)
    # Popen may return before the kernel shows the command line, without which `pid_of` finds no supervisor.
    command = Path(f"/proc/{supervisor.pid}/cmdline")
    wait_until(lambda: supervisor.poll() is not None or bool(command.read_bytes()), EXEC_SECONDS)
    note(home, supervisor.pid)
    return supervisor.pid


def start_attached(home: Path, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a supervisor that gets SIGTERM if this process is killed."""
    return _start_supervisor(home, arguments, lambda: end_with_parent(signal.SIGTERM))


def _start_supervisor(
    home: Path, arguments: Sequence[str], before_exec: Callable[[], object] | None = None
) -> subprocess.Popen[bytes]:
    (home / "logs").mkdir(parents=True, exist_ok=True)
    command, environment = _build_supervisor_command(home)
    with (home / "logs" / "supervisor.log").open("ab") as output:
        return subprocess.Popen(
            [*command, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            env=environment,
            cwd=home,
            preexec_fn=before_exec,  # noqa: PLW1509 - one system call, which takes no lock
        )


def note(home: Path, pid: int) -> None:
    """Write the supervisor's pid file."""
    (home / "supervisor.pid").write_text(str(pid))


def exec_supervisor(home: Path, *arguments: str) -> NoReturn:
    """Replace this process with a supervisor. `arguments` are appended to its command line."""
    os.chdir(home)
    command, environment = _build_supervisor_command(home)
    os.execve(command[0], [*command, *arguments], environment)


def _build_supervisor_command(home: Path) -> tuple[list[str], dict[str, str]]:
    command = [sys.executable, "-m", entry_points.SERVICE.module, "supervisor", "--home", str(home)]
    dropped = {*CLI_CREDENTIALS, *(KEY_VARIABLES.values() if (home / CONFIG_FILE).exists() else ())}
    inherited = {name: value for name, value in os.environ.items() if name not in dropped}
    return command, inherited | {"PYTHONPATH": build_python_path(), "PYTHONUNBUFFERED": "1"}


def stop(pid: int) -> bool:
    """Send SIGTERM to a supervisor. Return whether it exited in time, which includes that for saving its jobs."""
    limit = STOP_SECONDS
    with contextlib.suppress(ProcessLookupError, FileNotFoundError):
        if SAVE_OPTION.encode() in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"):
            limit += SAVE_SECONDS
        os.kill(pid, signal.SIGTERM)
    return wait_until(lambda: _has_ended(pid), limit)


def _has_ended(pid: int) -> bool:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def answers(place: tuple[str, int]) -> bool:
    """Return whether a host and port accept TCP connections."""
    with contextlib.suppress(OSError), socket.create_connection(place, timeout=0.2):
        return True
    return False


def wait_until(is_true: Callable[[], bool], limit: float) -> bool:
    """Poll a condition. Return False if it does not hold within `limit` seconds."""
    deadline = time.monotonic() + limit
    while not is_true():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True
