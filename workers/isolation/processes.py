"""Accounting and termination of a team's processes.

A process can change its environment, and then no longer counts towards its rank. It cannot leave the team's group, so
it shares one allowance with the team's fork servers instead.
"""

import os
import re
import signal
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from workers.common.wire.forks import MARK
from workers.isolation.enter import LIBC
from workers.isolation.sandbox import Sandbox
from workers.memory.system import parse_counters, read_counters

MARKED = re.compile(rf"(?:^|\0){MARK}=([\w-]+)\0".encode())
KILL_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class TeamProcess:
    """A live process. `memory` is an upper bound in bytes, since it counts shared pages in full."""

    pid: int
    parent: int
    group: int
    threads: int
    memory: int
    mark: str


def list_processes(box: Sandbox) -> list[TeamProcess]:
    """Return the team's processes. One without a mark gets that of its parent or its process group."""
    pids = sorted(int(name) for name in os.listdir("/proc") if name.isdecimal())
    found = {pid: process for pid in pids if (process := _read_process(pid, box.tag))}
    for pid, process in found.items():
        related = (found[other].mark for other in (pid, process.parent, process.group) if other in found)
        found[pid] = replace(process, mark=next(filter(None, related), ""))
    return [*found.values()]


def _read_process(pid: int, tag: int) -> TeamProcess | None:
    try:
        with open(f"/proc/{pid}/status", "rb", buffering=0) as file:
            text = file.read()
        if b"%d" % tag not in text:  # most processes are ruled out without parsing
            return None
        fields = {name: values for name, *values in map(bytes.split, text.strip().split(b"\n"))}
        threads = int(fields[b"Threads:"][0])
        is_zombie = fields[b"State:"][0] == b"Z" and threads == 1
        if is_zombie or b"%d" % tag not in fields[b"Groups:"]:
            return None
        # Once the main thread has exited, only the other threads show the memory and the environment.
        thread_id = str(pid) if b"VmRSS:" in fields else os.listdir(f"/proc/{pid}/task")[-1]
        thread = Path(f"/proc/{pid}/task", thread_id)
        sizes = read_counters(thread / "status")
        marked = MARKED.search(read_private(thread / "environ"))
        memory = sum(sizes.get(name, 0) for name in ("RssAnon", "RssShmem", "VmSwap"))
        mark = marked[1].decode() if marked else ""
        return TeamProcess(pid, int(fields[b"PPid:"][0]), os.getpgid(pid), threads, memory, mark)
    except (OSError, IndexError):  # it has exited
        return None


def read_private(path: Path) -> bytes:
    """Read a file in /proc, if necessary as its owner, because containers lack CAP_SYS_PTRACE. Empty if that fails."""
    with suppress(PermissionError):
        return path.read_bytes()
    owner = path.parent.stat()
    # These ids change only for this thread.
    gid = LIBC.setfsgid(owner.st_gid)
    uid = LIBC.setfsuid(owner.st_uid)
    try:
        return path.read_bytes()
    except PermissionError:
        return b""
    finally:
        LIBC.setfsuid(uid)
        LIBC.setfsgid(gid)


def measure_memory(processes: Collection[TeamProcess], limit: float) -> int:
    """Return the bytes that the kernel cannot reclaim. Shared pages are divided, which is slow, only above `limit`."""
    total = sum(process.memory for process in processes)
    if total <= limit:
        return total
    for process in processes:
        try:
            sizes = parse_counters(read_private(Path(f"/proc/{process.pid}/smaps_rollup")))
            total += sizes["Pss"] - sizes.get("Pss_File", 0) + sizes["SwapPss"] - process.memory
        except KeyError:  # the process forbids inspection, so the upper bound stands
            continue
        except OSError:  # the process has exited, or only its main thread has
            threads = list(Path(f"/proc/{process.pid}/task").glob("*"))
            if len(threads) <= 1:
                total -= process.memory
    return total


def is_expendable(process: TeamProcess) -> bool:
    """Return whether a process has asked to be killed first for memory, as the conformance check does."""
    with suppress(OSError):
        return int(Path(f"/proc/{process.pid}/oom_score_adj").read_text()) == 1000
    return False


def send_signal(processes: Iterable[TeamProcess], number: int = signal.SIGKILL) -> None:
    """Signal the processes that still exist."""
    for process in processes:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)


def kill_processes(box: Sandbox, is_selected: Callable[[str], bool]) -> bool:
    """Kill the team's processes whose marks are selected. Return whether none is left."""
    deadline = time.monotonic() + KILL_SECONDS
    while True:
        remaining = [process for process in list_processes(box) if is_selected(process.mark)]
        if not remaining or time.monotonic() >= deadline:
            return not remaining
        send_signal(remaining, signal.SIGSTOP)  # so that none takes the process ids that others free
        send_signal(remaining)
        time.sleep(0.01)
