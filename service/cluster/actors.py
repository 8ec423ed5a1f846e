"""Ray actors and tasks that run on the nodes: rank hosts, orphan cleanup, device telemetry and the release query.

During an upgrade, the controller and the nodes run different releases. Pickled code refers to other code by module and
name, so it may use only the names of `PICKLED_BY_RAY` in workers/common/entry_points.py.
"""

import os
import signal
from pathlib import Path

import ray

from workers.common import entry_points
from workers.common.wire.forks import SCRATCH_VARIABLE
from workers.host import process, rank_host
from workers.host.isolated_host import IsolatedHost
from workers.host.rank_host import RankHost
from workers.host.telemetry import encode_devices as encode_devices
from workers.isolation.config import read_node_isolation
from workers.isolation.leases import list_leases
from workers.isolation.processes import list_processes
from workers.isolation.sandbox import list_sandboxes

RELEASE_PATH = entry_points.RELEASE_FILE.path
"""A task carries this string, because a node of an earlier release lacks the table."""


def create_host(work: bytes, node: str, folder: str, earlier: tuple[int, ...]) -> RankHost | IsolatedHost:
    """Start the kind of host that this node's settings require."""
    if (isolation := read_node_isolation()) is None:
        return RankHost(work, node, folder, earlier)
    return IsolatedHost(isolation, work, node, folder, earlier)


def marked(mark: str) -> bool:
    """Return whether a host has processes. Under isolation, those of other teams do not count, whatever their mark."""
    if (isolation := read_node_isolation()) is None:
        return bool(process.marked(mark))
    boxes = (box for box in list_sandboxes(isolation) if mark in list_leases(box))
    return any(each.mark == mark for box in boxes for each in list_processes(box))


def clear(mark: str, folder: Path) -> bool:
    """See rank_host.clear. `folder` is SCRATCH/JOB/HOST, with the controller's scratch directory."""
    return rank_host.clear(mark, Path(os.environ.get(SCRATCH_VARIABLE, folder.parents[1]), *folder.parts[-2:]))


@ray.remote(num_cpus=0, max_retries=0)  # type: ignore[untyped-decorator]
def clear_host(mark: str, folder: str) -> bool:
    """Kill a host's remaining processes on this node and remove its folder. Return whether all have exited."""
    from service.cluster import actors

    return actors.clear(mark, Path(folder))


@ray.remote(num_cpus=0, max_retries=0)  # type: ignore[untyped-decorator]
def has_processes(mark: str) -> bool:
    """Return whether any process of a host's tree is still running on this node."""
    from service.cluster import actors

    return bool(actors.marked(mark))


@ray.remote(num_cpus=0, max_retries=0, enable_task_events=False)  # type: ignore[untyped-decorator]
def poll_devices(kinds: list[str]) -> bytes:
    """Return the encoded status of this node's accelerators. Earlier releases report none."""
    from service.cluster import actors

    encode = getattr(actors, "encode_devices", None)
    return b"\x90" if encode is None else bytes(encode(kinds))  # an empty MessagePack array


@ray.remote(num_cpus=0, max_retries=0, max_calls=1, enable_task_events=False)  # type: ignore[untyped-decorator]
def read_release() -> str:
    """Return the release that a new host on this node would run, or "" for 0.4.0 and earlier.

    It reads the file, because this worker may have imported modules before an upgrade. The worker then exits, so that
    it cannot become a host after one. Raises FileNotFoundError if a later release lacks the file.
    """
    import runpy

    import workers

    path = Path(workers.__file__).parents[1] / RELEASE_PATH
    if not path.exists():
        from service.cluster import actors

        if not hasattr(actors, "read_release"):  # release 0.5.0 added both the file and this task
            return ""
    return str(runpy.run_path(str(path))["RELEASE"])


class RankHostActor:
    """Actor wrapper for RankHost. It forwards SIGTERM to the rank, which then exits gracefully.

    Ray also pickles the types in the method signatures.
    """

    def __init__(self, work: bytes, node: str, folder: str, earlier: tuple[int, ...]) -> None:
        from service.cluster import actors

        create = getattr(actors, "create_host", RankHost)  # earlier releases lack it
        self._host: RankHost = create(work, node, os.environ.get(SCRATCH_VARIABLE, folder), earlier)
        # Signal handlers must be set in the main thread, which is where Ray constructs an actor.
        signal.signal(signal.SIGTERM, lambda number, frame: self._host.pass_notice())

    def report(self, after: int, wait: float) -> bytes:
        """See RankHost.report."""
        return self._host.report(after, wait)

    def drain(self, after: int) -> bytes:
        """See RankHost.drain."""
        return self._host.drain(after)

    def tell(self, command: bytes) -> bytes | None:
        """See RankHost.tell."""
        return self._host.tell(command)

    def end(self) -> bool:
        """Kill the rank and all its descendants. Return whether none is left."""
        return self._host.end()

    def strike(self, fault: str, others: list[str]) -> str:
        """Inject a fault for a drill. Return an error message, or "" on success."""
        return self._host.strike(fault, others)
