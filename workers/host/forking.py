"""Fork server client, which starts rank processes in milliseconds.

Importing MindSpore takes seconds, so a fork server (workers/rank/fork_server.py) does it once per node and environment.
The first host that needs a server starts it. For ranks with an accelerator, the server imports nothing and only starts
and watches new interpreters.
"""

import contextlib
import fcntl
import hashlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path

from workers.common import entry_points
from workers.common.errors import ForkFailed
from workers.common.messages.reason import Reason
from workers.common.storage.gateway import shorten_address
from workers.common.wire.devices import DEVICE_VARIABLE, NO_ACCELERATORS
from workers.common.wire.forks import GROUP_FILE, MARK_PADDING, PROGRAM, SOCKET, Fork, Kind
from workers.common.wire.protocol import encode
from workers.host.environment import LATE

# Files in a fork server's directory. Only the lock holder may start the server.
LOCK = "lock"
LOG = "log"
MAX_MARK_LENGTH = 200
ATTEMPTS = 3
"""A request can race with the server's idle shutdown."""
MAX_LOAD_SECONDS = 600.0
"""Response timeout, after which the server is killed. Its ranks keep running."""
MAX_LOG_CHARACTERS = 2000


@dataclass(frozen=True, slots=True)
class ForkServers:
    """Configuration of a node's fork servers. `linger` is their idle timeout."""

    folder: Path
    linger: timedelta = timedelta(minutes=10)
    kind: Kind = PROGRAM
    python: str = sys.executable
    """The interpreter that runs them."""


@dataclass(frozen=True, slots=True)
class Forked:
    """A process started by a fork server, which kills it when this process exits."""

    pid: int
    server: socket.socket
    """Receives the exit code. Readers only peek, so that every thread can see it."""

    def wait(self, limit: timedelta | None = None) -> int | None:
        """Return the exit code (negative for a signal), or None on timeout.

        If the fork server was killed, the code is unknown and 0 is returned. The rank's report then gives the outcome.
        """
        waiting = select.poll()
        waiting.register(self.server, select.POLLIN)
        if not waiting.poll(None if limit is None else limit.total_seconds() * 1000):
            return None
        try:
            code = self.server.recv(16, socket.MSG_PEEK)
        except ConnectionError:
            code = b""
        return int(code) if code else self._outlive_server(limit)

    def _outlive_server(self, limit: timedelta | None) -> int | None:
        until = None if limit is None else time.monotonic() + limit.total_seconds()
        while _is_running(self.pid):
            if until is not None and time.monotonic() >= until:
                return None
            time.sleep(0.1)
        return 0


def _is_running(pid: int) -> bool:
    """Return whether a process is alive and not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def fork(request: Fork, files: Sequence[int], env: Mapping[str, str], servers: ForkServers) -> Forked:
    """Request a process from the fork server, passing its channel and output as `files`. May raise ForkFailed."""
    early = {name: value for name, value in env.items() if name not in LATE} | NO_ACCELERATORS
    if DEVICE_VARIABLE in env:  # an accelerator's runtime does not survive a fork
        servers = replace(servers, kind=Kind(servers.kind.entry, loads=""))
    place = get_server_folder(servers, early)
    for _ in range(ATTEMPTS):
        server = connect(place) or _start(place, early, servers)
        server.settimeout(MAX_LOAD_SECONDS)
        try:
            socket.send_fds(server, [encode(request)], files)
            if pid := server.recv(16):
                return Forked(int(pid), server)
        except TimeoutError:
            if group := (place / GROUP_FILE).read_text():  # empty if the server started on a full disk
                os.kill(int(group), signal.SIGKILL)
        except ConnectionError:
            pass
        server.close()
    raise ForkFailed(Reason.of("mindspore_load_failed", why=_read_log(place)))


def _read_log(place: Path) -> str:
    return (place / LOG).read_text("utf-8", "replace")[-MAX_LOG_CHARACTERS:].strip()


def get_server_folder(servers: ForkServers, early: Mapping[str, str]) -> Path:
    """Return the matching server's directory. The key includes the machine, since the file system may be shared."""
    machine = (socket.gethostname(), os.stat("/proc/self/ns/net").st_ino)
    key = machine, servers.kind, servers.python, _list_code_mtimes(servers.python), sorted(early.items())
    digest = hashlib.sha256(repr(key).encode()).hexdigest()
    return servers.folder / f"forks-{digest[:12]}"


def _list_code_mtimes(python: str) -> list[tuple[str, int]]:
    """Return the modification times of the server's code, so that an upgrade selects a new server."""
    installed = Path(python).parents[1].glob("lib/python3*/site-packages/*.dist-info")  # a new one for each version
    files = [*Path(__file__).parents[1].rglob("*.py"), *installed]
    return sorted((str(file), file.stat().st_mtime_ns) for file in files)


def connect(place: Path) -> socket.socket | None:
    """Return a connection to a server, or None when it is not up."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(OSError), shorten_address(place / SOCKET) as address:
        connection.connect(address)
        return connection
    connection.close()
    return None


def _start(place: Path, early: Mapping[str, str], servers: ForkServers) -> socket.socket:
    """Start a server unless another host just did, and connect to it. It responds once its imports finish."""
    place.mkdir(parents=True, exist_ok=True)
    command = [
        servers.python,
        "-m",
        entry_points.FORK_SERVER.module,
        str(servers.linger.total_seconds()),
        servers.kind.entry,
        servers.kind.loads,
    ]
    env = {**early, MARK_PADDING: "-" * MAX_MARK_LENGTH}
    with (place / LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (other := connect(place)) is not None:
            return other
        # The server daemonizes, because Ray kills the children of a host that exits.
        with (place / LOG).open("w") as log:  # only now, or it would truncate the log of another host's server
            subprocess.run(command, cwd=place, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False)
        if (connection := connect(place)) is None:
            raise ForkFailed(Reason.of("fork_server_failed", why=_read_log(place)))
        return connection
