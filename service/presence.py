"""A heartbeat file that names the host whose supervisor runs the Ray head of a home directory.

A process id and a lock in /tmp mean nothing on another host, and network file systems may not share locks.
"""

import json
import os
import socket
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from service.errors import Unsupported
from service.settings import write_private

FILE = "supervisor.host"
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

    def describe(self, home: Path) -> str:
        """Return the start of a message."""
        return f"`muster {self.command}` is running in {home} on the host {self.host}"


def identify_pid_namespace() -> str:
    """Return a value that two processes share if they see the same process ids."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{Path('/proc/self/ns/pid').stat().st_ino}"


def announce_host(home: Path, command: str) -> None:
    """Name this host in the file, for `muster up` or `muster serve`."""
    with suppress(OSError):  # the service must start on a full disk, so that jobs can be deleted
        (home / FILE).unlink(missing_ok=True)
        write_private(
            home / FILE, json.dumps(asdict(Presence(socket.gethostname(), identify_pid_namespace(), command)))
        )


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
        found = Presence(fields["host"], fields["pid_namespace"], fields["command"], renewed)
        return None if found.pid_namespace == identify_pid_namespace() else found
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
    if (other := read_other_host(home)) is None:
        return "start it with `muster up`"
    return f"it was started on the host {other.host}, so run this command there, or use `muster login URL`"


def refuse_second_host(home: Path, remedy: str = "stop it there first, or set another MUSTER_HOME") -> None:
    """Raise Unsupported if another host runs the service of this home directory."""
    if (other := find_live_host(home)) is not None:
        raise Unsupported(f"{other.describe(home)}; {remedy}")
