"""Memory counters and resource limits of this process and its node (Linux)."""

import ctypes
import math
import mmap
import os
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

CLEAN_MAPPING = re.compile(
    rb"^(\w+)-(\w+) r-.p \S+ \S+ \d+ +/.*\n(?:(?!Anonymous:).*\n)*Anonymous: +0 kB", re.MULTILINE
)
DATA_MAPPING = re.compile(rb"^\w+-\w+ r--s \S+ \S+ \d+ +/(?!memfd:|dev/).*\n(?:.*\n)*?Rss: +(\d+) kB", re.MULTILINE)
PAGE_CACHE = ("active_file", "inactive_file")


def read_counters(path: Path) -> dict[str, int]:
    """Return the sizes in a file such as /proc/meminfo, in bytes."""
    return parse_counters(path.read_bytes())


def parse_counters(text: bytes) -> dict[str, int]:
    """Return the sizes in the text of a file such as /proc/meminfo, in bytes."""
    return {name.decode(): 1024 * int(size) for name, size in re.findall(rb"(\w+):\s+(\d+) kB", text)}


def measure_mapped_data() -> int:
    """Return the resident bytes of read-only mapped files, such as datasets. The kernel reclaims them on demand."""
    return 1024 * sum(map(int, DATA_MAPPING.findall(Path("/proc/self/smaps").read_bytes())))


def read_node_memory(root: Path = Path("/")) -> int:
    """Return the bytes beyond which processes are killed: the node's memory or its cgroup limit, plus swap."""
    counters = read_counters(root / "proc/meminfo")
    limits = [limit for limit, _ in _list_cgroup_limits(root)]
    return min([counters["MemTotal"], *limits]) + counters.get("SwapTotal", 0)


def read_available_memory(root: Path = Path("/")) -> int:
    """Return the bytes that can be allocated without swapping or exceeding a cgroup limit."""
    available = [read_counters(root / "proc/meminfo")["MemAvailable"]]
    for limit, path in _list_cgroup_limits(root):
        usage = "memory.current" if path.name == "memory.max" else "memory.usage_in_bytes"
        with suppress(OSError):  # some sandboxes show only the limit
            counts = dict(line.split() for line in path.with_name("memory.stat").read_text().splitlines())
            cache = sum(int(counts.get(f"total_{name}", counts.get(name, 0))) for name in PAGE_CACHE)
            available.append(limit - int(path.with_name(usage).read_text()) + cache)
    return min(available)


def read_reservable_memory() -> int:
    """Return the bytes that a process can map without using them and still fork, or 0 if mappings are limited."""
    with suppress(OSError):  # hidden from a container
        is_strict = Path("/proc/sys/vm/overcommit_memory").read_text().strip() == "2"
        limits = {resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
        if not is_strict and limits == {resource.RLIM_INFINITY}:
            return read_counters(Path("/proc/meminfo"))["MemTotal"] // 2
    return 0


def count_oom_kills(root: Path = Path("/")) -> int:
    """Return the out-of-memory kill count of this process's cgroup, or of the innermost one that is visible."""
    for file in _list_cgroup_files(root, "memory", "memory.oom_control", "memory.events"):
        with suppress(OSError):  # hidden from a container
            return int(dict(line.split() for line in file.read_text().splitlines()).get("oom_kill", 0))
    return 0


def count_cores(root: Path = Path("/")) -> int:
    """Return the cores that this process can keep busy, given its affinity mask and its cgroup CPU quotas."""
    cores = len(os.sched_getaffinity(0))
    for file in _list_cgroup_files(root, "cpu", "cpu.cfs_quota_us", "cpu.max"):
        with suppress(OSError, ValueError):  # hidden from a container, or "max"
            quota, period = map(int, file.read_text().split() + _read_v1_period(file))
            if quota > 0:
                cores = min(cores, math.ceil(quota / period))
    return cores


def _read_v1_period(quota: Path) -> list[str]:
    return [] if quota.name == "cpu.max" else [quota.with_name("cpu.cfs_period_us").read_text()]


def _list_cgroup_limits(root: Path) -> Iterator[tuple[int, Path]]:
    for file in _list_cgroup_files(root, "memory", "memory.limit_in_bytes", "memory.max"):
        with suppress(OSError, ValueError):  # hidden from a container, or "max"
            yield int(file.read_text()), file


def _list_cgroup_files(root: Path, controller: str, v1_name: str, v2_name: str) -> Iterator[Path]:
    for line in os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(path.lstrip("/"))
            name = v1_name if controllers else v2_name
            yield from (root / "sys/fs/cgroup" / controllers / folder / name for folder in (group, *group.parents))


def drop_library_pages() -> None:
    """Remove unmodified library pages from the RSS, as a fork does, so that this process measures like a rank."""
    madvise = ctypes.CDLL(None).madvise
    for span in CLEAN_MAPPING.findall(Path("/proc/self/smaps").read_bytes()):
        begin, end = (int(address, 16) for address in span)
        madvise(ctypes.c_void_p(begin), ctypes.c_size_t(end - begin), mmap.MADV_DONTNEED)
    with suppress(OSError):  # some sandboxes cannot reset the peak RSS
        Path("/proc/self/clear_refs").write_text("5")
