"""A heartbeat file that names the host whose supervisor runs the Ray head of a home directory.

A process id and a lock in /tmp mean nothing on another host, and network file systems may not share locks.
"""

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from service.errors import Unsupported
from service.settings import write_private
from workers.common.messages.reason import Reason

FILE = "supervisor.host"
LAUNCH = "launch"
EDIT = "edit"
"""In place of a command: a brief change to the saved state of `muster launch`."""
SAVED_DATABASES = "databases"
"""The directory in which `muster launch` keeps copies of the databases."""
RENEWAL_SECONDS = 1.0
TIMEOUT_SECONDS = 15.0
"""A host that does not renew the file for this long has died."""
MAX_CLOCK_SKEW_SECONDS = 86400.0


@dataclass(frozen=True, slots=True)
class Presence:
    """The content of the file, and its modification time."""

    host: str
    pid_namespace: str
    """Identifies the host, since host names can change or repeat."""
    command: str
    renewed: float = field(default=0.0, compare=False)
    pid: int = 0
    """The process of `muster launch`. Allocations may share a host, so to any other process it is another host."""

    def describe(self, home: Path) -> str:
        """Return the start of a message."""
        return f"`muster {self.command}` is running in {home} on the host {self.host}"


def identify_pid_namespace() -> str:
    """Return a value that two processes share if they see the same process ids."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{Path('/proc/self/ns/pid').stat().st_ino}"


def is_launch_home(home: Path) -> bool:
    """Return whether a home directory belongs to `muster launch`."""
    return os.path.exists(home / SAVED_DATABASES / "muster.db")


def refuse_launch_home(home: Path) -> None:
    """Raise Unsupported in a home directory of `muster launch`, which has no permanent service."""
    if is_launch_home(home):
        raise Unsupported(Reason.of("launch_home_only", folder=str(home)))


def is_launched_here(home: Path) -> bool:
    """Return whether `muster launch` runs the service of a home directory on this host."""
    found = read_other_host(home)
    if found is None or found.command != LAUNCH or found.pid_namespace != identify_pid_namespace():
        return False
    return Path(f"/proc/{found.pid}").exists() and is_fresh(home)


@contextmanager
def holding_home(home: Path, command: str, on_loss: Callable[[Presence], None]) -> Iterator[None]:
    """Show other hosts that this one runs the Ray head. A thread calls `on_loss` if one of them takes over."""
    is_done = threading.Event()

    def renew() -> None:
        while not is_done.wait(RENEWAL_SECONDS):
            if (other := renew_presence(home, command)) is not None:
                on_loss(other)
                return

    announce_host(home, command)
    thread = threading.Thread(target=renew, name="presence", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
        withdraw_host(home)


def announce_host(home: Path, command: str) -> None:
    """Name this host in the file, for `muster up`, `serve` or `launch`, or for an edit."""
    pid = os.getpid() if command in (LAUNCH, EDIT) else 0
    own = Presence(socket.gethostname(), identify_pid_namespace(), command, pid=pid)
    with suppress(OSError):  # the service must start on a full disk, so that jobs can be deleted
        (home / FILE).unlink(missing_ok=True)
        write_private(home / FILE, json.dumps(asdict(own)))


def renew_presence(home: Path, command: str) -> Presence | None:
    """Renew this host's heartbeat. If another host has replaced it, return that host instead."""
    if (other := read_other_host(home)) is not None:
        return other
    try:
        os.utime(home / FILE)
    except OSError:
        announce_host(home, command)
    return None


def withdraw_host(home: Path) -> None:
    """Remove this host's file, so that the next host need not wait."""
    if read_other_host(home) is None:
        with suppress(OSError):  # missing, or on a read-only disk
            (home / FILE).unlink()


def is_fresh(home: Path) -> bool:
    """Return whether any host has renewed the file recently, by this host's clock."""
    try:
        return time.time() - (home / FILE).stat().st_mtime < TIMEOUT_SECONDS
    except FileNotFoundError:
        return False


def read_other_host(home: Path) -> Presence | None:
    """Return the other host that the file names, which may have died."""
    try:
        with (home / FILE).open() as file:  # unlike `stat`, opening bypasses the attribute cache of NFS
            fields = json.load(file)
            renewed = os.fstat(file.fileno()).st_mtime
        found = Presence(fields["host"], fields["pid_namespace"], fields["command"], renewed, fields.get("pid", 0))
        is_own = found.pid_namespace == identify_pid_namespace() and found.pid in (0, os.getpid())
        return None if is_own else found
    except (OSError, ValueError, KeyError, TypeError):  # an unreadable file names no host
        return None


def find_live_host(home: Path) -> Presence | None:
    """Return the other host once it renews the file. Watching for a renewal needs no synchronized clocks."""
    first = read_other_host(home)
    if first is None or time.time() - first.renewed > MAX_CLOCK_SKEW_SECONDS:
        return None
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (latest := read_other_host(home)) is not None and latest.renewed == first.renewed:
        if time.monotonic() > deadline:
            with suppress(OSError):  # on a read-only disk, the next command waits again
                (home / FILE).unlink()
            return None
        time.sleep(RENEWAL_SECONDS / 10)
    return latest


def advise_start(home: Path) -> str:
    """Return the remedy if the service of a home directory does not answer on this host."""
    if is_launch_home(home):
        return Reason.of("launch_not_here", folder=str(home))
    if (other := read_other_host(home)) is None:
        return "start it with `muster up`"
    return f"it was started on the host {other.host}, so run this command there, or use `muster login URL`"


def refuse_second_host(home: Path, remedy: str = "stop it there first, or set another MUSTER_HOME") -> None:
    """Raise Unsupported if another host runs the service of this home directory."""
    if (other := find_live_host(home)) is not None:
        raise Unsupported(f"{other.describe(home)}; {remedy}")
