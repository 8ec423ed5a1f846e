"""Enforcement of a rank's limits on memory, processes and scratch space, by sampling and with a delegated cgroup."""

import math
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from workers.common.errors import CannotIsolate
from workers.common.messages.reason import Reason
from workers.isolation.leases import list_leases
from workers.isolation.processes import TeamProcess, is_expendable, list_processes, measure_memory, send_signal
from workers.isolation.sandbox import Sandbox, list_sandboxes
from workers.memory.system import read_available_memory, read_node_memory

LOW_MEMORY_BYTES = 1536 << 20
"""Well above the point at which Ray kills the node's newest rank, whichever job it belongs to."""
LOW_DISK_BYTES = 1 << 30
CONTROLLERS = "memory", "pids"


def enable_controllers(cgroup: Path) -> None:
    """Prepare a delegated cgroup for one child per rank. Raises CannotIsolate."""
    try:
        available = (cgroup / "cgroup.controllers").read_text().split()
        if missing := set(CONTROLLERS) - set(available):
            raise CannotIsolate(Reason.of("isolation_cgroup", folder=cgroup, why=", ".join(sorted(missing))))
        (cgroup / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in CONTROLLERS))
    except OSError as error:
        raise CannotIsolate(Reason.of("isolation_cgroup", folder=cgroup, why=error.strerror)) from error


class RankLimits:
    """The limits of the rank with this mark. `memory` is its `resources.memory` in bytes, or 0."""

    def __init__(self, box: Sandbox, mark: str, memory: int) -> None:
        self._box = box
        self._mark = mark
        self._memory = memory
        self._options = box.node.options
        self._cgroup = Path(self._options.cgroup, mark) if self._options.cgroup else None
        self._moved: set[int] = set()
        if self._cgroup is not None:
            self._cgroup.mkdir(exist_ok=True)
            (self._cgroup / "memory.max").write_text(str(memory or "max"))
            (self._cgroup / "pids.max").write_text(str(self._options.rank_tasks))

    def check_processes(self) -> Reason | None:
        """Return the limit that the rank's processes exceed, if any."""
        processes = [each for each in list_processes(self._box) if each.mark == self._mark]
        self._move_to_cgroup(processes)
        if sum(each.threads for each in processes) > self._options.rank_tasks:
            return Reason.of("limit_tasks", limit=self._options.rank_tasks)
        limit = self._memory or self._find_memory_share()
        if measure_memory(processes, limit) <= limit:
            return None
        helpers = list(filter(is_expendable, processes))
        if len(helpers) == len(processes):  # in Kubernetes, all processes of a pod may have the highest OOM score
            helpers = []
        send_signal(helpers)
        if measure_memory(set(processes) - set(helpers), limit) <= limit:
            return None
        return Reason.of("limit_memory" if self._memory else "limit_memory_share", limit=int(limit) >> 20)

    def check_scratch(self) -> Reason | None:
        """Return the limit that the rank's files exceed, if any."""
        box = self._box
        job, _, host = self._mark.rpartition("-")
        used = box.measure(f"scratch/{job}/{host}") + box.measure(f"scratch/workspaces/jobs/{job}")
        if used > self._options.rank_scratch:
            return Reason.of("limit_scratch", limit=self._options.rank_scratch >> 20)
        if shutil.disk_usage(box.folder).free < LOW_DISK_BYTES:
            others = [each.measure(".") for each in list_sandboxes(box.node) if each.tag != box.tag]
            if box.measure(".") > max([LOW_DISK_BYTES, *others]):
                return Reason.of("limit_disk", folder=box.files)
        return None

    def explain_failure(self) -> Reason | None:
        """Return the limit that the kernel has enforced on a rank that has failed, if any."""
        if self._memory and self._count_events("memory", "oom_kill"):
            return Reason.of("limit_memory", limit=self._memory >> 20)
        return Reason.of("limit_tasks", limit=self._options.rank_tasks) if self._count_events("pids", "max") else None

    def _find_memory_share(self) -> float:
        if read_available_memory() >= LOW_MEMORY_BYTES:
            return math.inf
        ranks = sum(len(list_leases(box)) for box in list_sandboxes(self._box.node))
        return read_node_memory() / max(1, ranks)

    def _move_to_cgroup(self, processes: Collection[TeamProcess]) -> None:
        """Move new processes to the cgroup. Ranks are forked by the team's server, so they do not start in it."""
        moved_before = self._moved
        self._moved = {each.pid for each in processes}
        if self._cgroup is not None:
            for pid in self._moved - moved_before:
                with suppress(ProcessLookupError), (self._cgroup / "cgroup.procs").open("a") as file:
                    file.write(f"{pid}\n")

    def _count_events(self, controller: str, name: str) -> int:
        if self._cgroup is None:
            return 0
        file = self._cgroup / f"{controller}.events"
        if not file.exists():
            return 0
        counts = dict(line.split() for line in file.read_text().splitlines())
        return int(counts.get(name, 0))
