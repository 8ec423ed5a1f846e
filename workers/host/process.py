"""Spawning of rank processes and cleanup of their process trees.

Descendants are identified by a marker in their environment or, if they have replaced it, by their process group and
working directory.
"""

import contextlib
import os
import signal
import socket
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import psutil

from workers.common.wire.activity import provide_page
from workers.common.wire.forks import GROUP_FILE, INSTALLATION, MARK, Fork
from workers.common.wire.reports import Exit
from workers.host.cann import CACHE_VARIABLE, prepare_kernel_cache
from workers.host.environment import LATE
from workers.host.forking import Forked, ForkServers, fork
from workers.host.output import Output
from workers.host.redactor import Redactor
from workers.memory.system import count_oom_kills

NEWCOMER_NICENESS = 10
"""The niceness of a joining rank while it starts."""
LOW_PRIORITY_SECONDS = 5.0
"""The longest it keeps that niceness. On a busy node it gets a tenth of a normal share, and would time out."""


def mark_of(job: str, host: int) -> str:
    """Return the mark in the environment of all processes of a host."""
    return f"{job}-h{host}"


def folder_of(scratch: Path, job: str, host: int) -> Path:
    """Return the working folder of a host's rank."""
    return scratch / job / f"h{host}"


def marks_below(scratch: Path) -> list[str]:
    """Return the marks of the hosts that have a working folder."""
    return [mark_of(folder.parent.name, int(folder.name[1:])) for folder in scratch.glob("*/h*")]


@dataclass(slots=True)
class RankProcess:
    """A running rank process, and its host's end of the channel."""

    mark: str
    forked: Forked
    channel: socket.socket
    folder: Path
    output: Output
    kills: int = 0
    """The cgroup's out-of-memory kill count when this process started."""
    low_priority_until: float | None = None
    """Monotonic time at which its low priority expires; None if it has the host's priority."""
    kernel_cache: str | None = None
    """The folder of CANN's compiled kernels; None without an NPU."""
    page: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    """Keeps the activity page until it is closed."""

    def expire_low_priority(self) -> None:
        """Give all threads and child processes of the rank the host's priority, once that is due."""
        if self.low_priority_until is not None and time.monotonic() >= self.low_priority_until:
            self.low_priority_until = None
            with contextlib.suppress(PermissionError, ProcessLookupError):
                os.setpriority(os.PRIO_PGRP, self.pid, os.getpriority(os.PRIO_PROCESS, 0))

    def wait(self, limit: timedelta | None = None) -> Exit | None:
        """Wait for the process's end, and return how it ended; None if it still runs after `limit`."""
        code = self.forked.wait(limit)
        if code is None:
            return None
        is_out_of_memory = code == -signal.SIGKILL and count_oom_kills() > self.kills
        return Exit(code if code >= 0 else None, -code if code < 0 else None, is_out_of_memory, self.output.tail())

    @property
    def pid(self) -> int:
        """The process's id."""
        return self.forked.pid

    def has_ended(self) -> bool:
        """Return whether the process has ended."""
        return self.forked.wait(timedelta()) is not None

    def kill(self) -> None:
        """Kill the process with everything it started, and wait until nothing is left."""
        kill_marked(self.mark, below=self.folder)
        self.forked.wait(timedelta(seconds=5))

    def close(self) -> None:
        """Close the connections to the process, which terminates it if it is still running."""
        self.channel.close()
        self.forked.server.close()
        self.page.close()


def spawn(  # noqa: PLR0913
    mark: str,
    folder: Path,
    env: Mapping[str, str],
    servers: ForkServers,
    gives_way: bool = False,
    redactor: Redactor | None = None,
    *,
    cpus: tuple[int, ...] = (),
) -> RankProcess:
    """Start a rank process in its own process group and folder; it gets only `env` and the kernel cache.

    It gets no session of its own: Linux schedules each session as one group, and ranks that share cores would no longer
    yield to each other, although MindSpore's threads spin on `sched_yield`. A lower priority would also slow the
    computation. `cpus` is its affinity, if any.
    """
    folder.mkdir(parents=True, exist_ok=True)
    cache = prepare_kernel_cache(env)
    log_path = folder / "output.log"
    kills = count_oom_kills()
    niceness = NEWCOMER_NICENESS if gives_way and can_restore_priority() else 0
    late = {name: env[name] for name in LATE if name in env}
    request = Fork(f"{MARK}={mark}", str(folder.resolve()), late, niceness, os.getpid(), cpus)
    host_end, rank_end = socket.socketpair()
    with rank_end, contextlib.ExitStack() as on_failure:
        on_failure.callback(host_end.close)
        page = on_failure.enter_context(contextlib.ExitStack())
        page.enter_context(provide_page(folder / "phase"))
        with log_path.open("ab") as output:
            forked = fork(request, (rank_end.fileno(), output.fileno()), {**env, **cache}, servers)
        on_failure.callback(forked.server.close)  # the server then kills the process
        (folder / GROUP_FILE).write_text(str(forked.pid))
        on_failure.pop_all()
    low_priority_until = time.monotonic() + LOW_PRIORITY_SECONDS if niceness else None
    kernel_cache = cache.get(CACHE_VARIABLE)
    reader = Output(log_path, redactor)
    return RankProcess(mark, forked, host_end, folder, reader, kills, low_priority_until, kernel_cache, page)


def can_restore_priority() -> bool:
    """Return whether a lowered priority can be restored, by trying it in a throwaway thread.

    Unprivileged users cannot restore it, and neither can root in a container.
    """
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(_try_restore_priority).result()


def _try_restore_priority() -> bool:
    before = os.getpriority(os.PRIO_PROCESS, 0)
    os.nice(1)
    try:
        os.setpriority(os.PRIO_PROCESS, 0, before)
    except PermissionError:
        return False
    return True


def marked(*marks: str, name: str = MARK, below: Path | None = None) -> list[psutil.Process]:
    """Return the live processes whose environment has one of the marks, without this process.

    With `below` also those that lost the mark, but belong to the process group of a rank whose folder is there.
    """
    wanted = {f"{name}={mark}".encode() for mark in marks}
    found: list[psutil.Process] = []
    if not wanted:
        return found  # skip the process scan for a job's first hosts
    for process in psutil.process_iter():
        with contextlib.suppress(OSError, psutil.Error):
            environ = Path(f"/proc/{process.pid}/environ").read_bytes().split(b"\0")
            has_mark = wanted.intersection(environ) and not _is_of_other_installation(environ)
            is_ours = has_mark or (below is not None and _is_of_rank(process, below))
            if is_ours and process.pid != os.getpid() and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def _is_of_other_installation(environ: list[bytes]) -> bool:
    """Return whether an environment names another installation. Ranks of release 0.5.0 name none."""
    prefix = f"{INSTALLATION}=".encode()
    own = os.environ.get(INSTALLATION, "").encode()
    return bool(own) and any(entry.startswith(prefix) and entry != prefix + own for entry in environ)


def _is_of_rank(process: psutil.Process, below: Path) -> bool:
    """Return whether a process has a rank's directory and process group. This excludes a user's shell there."""
    place = Path(os.readlink(f"/proc/{process.pid}/cwd").removesuffix(" (deleted)"))
    for folder in (place, *place.parents):
        if not folder.is_relative_to(below):
            return False
        if (folder / GROUP_FILE).exists():
            return (folder / GROUP_FILE).read_text() == str(os.getpgid(process.pid))
    return False


def kill_marked(
    *marks: str, name: str = MARK, below: Path | None = None, limit: timedelta = timedelta(seconds=10)
) -> bool:
    """Kill all processes that `marked` finds. Return False if any remain after the timeout."""
    deadline = time.monotonic() + limit.total_seconds()
    while left := marked(*marks, name=name, below=below):
        for process in left:
            with contextlib.suppress(psutil.Error):
                process.kill()
        if time.monotonic() > deadline:
            return False
        psutil.wait_procs(left, timeout=0.2)
    return True
