"""How does a host get a rank process within milliseconds?

By a fork server (workers/rank/fork_server.py): a process of its node that has loaded MindSpore, which takes seconds of
a core, and forks a rank for each host that asks. There is one for each environment, started by the first host that
needs it. It must not know what a rank computes.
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
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from workers.errors import ForkFailed
from workers.host.environment import LATE
from workers.wire.forks import GROUP_FILE, PROGRAM, ROOM, SOCKET, Fork, Kind
from workers.wire.protocol import encode

LOCK, LOG = "lock", "log"
"""Files in a fork server's folder: who holds the first may start it."""
LONGEST_MARK = 200
ATTEMPTS = 3
"""A server may end for want of work just when somebody asks."""
MAX_LOAD_SECONDS = 600.0
"""A server that has not answered for so long hangs, and is ended; its ranks go on."""
TAIL = 2000


@dataclass(frozen=True, slots=True)
class ForkServers:
    """Where a node's fork servers have their folders, and how long each waits for the next host."""

    folder: Path
    linger: timedelta = timedelta(minutes=10)
    kind: Kind = PROGRAM
    python: str = sys.executable
    """What they run in."""


@dataclass(frozen=True, slots=True)
class Forked:
    """A process that a fork server made for this one. The server kills it when this one ends."""

    pid: int
    server: socket.socket
    """It brings the exit code once the process has ended. All threads may look, so the code stays unread in it."""

    def wait(self, limit: timedelta | None = None) -> int | None:
        """Return the exit code, negative for a signal; None if the process still runs after `limit`.

        If somebody killed the server, nobody knows the code: it is 0 then, and the rank's report says how it ended.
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
        while _runs(self.pid):
            if until is not None and time.monotonic() >= until:
                return None
            time.sleep(0.1)
        return 0


def _runs(pid: int) -> bool:
    """Say whether a process has not ended, taken leave of by its parent or not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def fork(asked: Fork, files: Sequence[int], env: Mapping[str, str], servers: ForkServers) -> Forked:
    """Let the fork server of an environment make a process; `files`: its channel and its output. ForkFailed."""
    early = {name: value for name, value in env.items() if name not in LATE}
    place = _place(servers, early)
    for _ in range(ATTEMPTS):
        server = _connect(place) or _start(place, early, servers)
        server.settimeout(MAX_LOAD_SECONDS)
        try:
            socket.send_fds(server, [encode(asked)], files)
            if pid := server.recv(16):
                return Forked(int(pid), server)
        except TimeoutError:
            os.kill(int((place / GROUP_FILE).read_text()), signal.SIGKILL)
        except ConnectionError:
            pass
        server.close()
    raise ForkFailed(f"MindSpore cannot be loaded here: {(place / LOG).read_text('utf-8', 'replace')[-TAIL:].strip()}")


def _place(servers: ForkServers, early: Mapping[str, str]) -> Path:
    """Return the folder of the server that suits. Machines may share folders, but not servers."""
    machine = (socket.gethostname(), os.stat("/proc/self/ns/net").st_ino)
    named = repr((machine, servers.kind, servers.python, _loaded(servers.python), sorted(early.items()))).encode()
    return servers.folder / f"forks-{hashlib.sha256(named).hexdigest()[:12]}"


def _loaded(python: str) -> list[tuple[str, int]]:
    """Return when what a server loads was changed: after an upgrade the old server must not serve."""
    installed = Path(python).parents[1].glob("lib/python3*/site-packages/*.dist-info")  # a new one for each version
    files = [*Path(__file__).parents[1].rglob("*.py"), *installed]
    return sorted((str(file), file.stat().st_mtime_ns) for file in files)


def _connect(place: Path) -> socket.socket | None:
    """Return a connection to a server, or None when it is not up."""
    with contextlib.suppress(OSError):
        folder = os.open(place, os.O_PATH)
        made = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            made.connect(f"/proc/self/fd/{folder}/{SOCKET}")  # the path itself may be longer than an address may
            return made
        except OSError:
            made.close()
        finally:
            os.close(folder)
    return None


def _start(place: Path, early: Mapping[str, str], servers: ForkServers) -> socket.socket:
    """Start a server, unless somebody else does at the same time, and connect to it. It answers once it has loaded."""
    place.mkdir(parents=True, exist_ok=True)
    command = [servers.python, "-m", "workers.rank.fork_server", str(servers.linger.total_seconds()),
               servers.kind.entry, servers.kind.loads]  # fmt: skip
    env = {**early, ROOM: "-" * LONGEST_MARK}
    with (place / LOCK).open("w") as lock, (place / LOG).open("w") as log:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (other := _connect(place)) is not None:
            return other
        # It ends at once and leaves the server in the background: Ray kills the children of a host that ends.
        subprocess.run(command, cwd=place, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False)
        if (made := _connect(place)) is None:
            raise ForkFailed(f"no fork server comes up: {(place / LOG).read_text('utf-8', 'replace')[-TAIL:].strip()}")
        return made
