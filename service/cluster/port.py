"""The cluster interface through which the controller starts, commands and observes hosts.

Only `drain` (record collection) and `strike` (fault injection) block on a host, for a few seconds at most. `names`
queries the Ray head, and `wait` blocks until a host's status changes or its timeout expires. Other methods return
cached observations or start asynchronous work. The Ray implementation and the test fake pass the same contract tests.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Protocol

from service.cluster.names import HostName
from service.control.state.observation import Capacity, HostSeen
from service.control.state.workers import AutoscalerSeen, WorkerRequest
from workers.common.spec.model import Resources
from workers.common.wire.protocol import Command, Work
from workers.common.wire.reports import Batch


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """A host to be launched."""

    work: Work
    node: str
    resources: Resources
    earlier: tuple[int, ...]
    """Earlier hosts of the job, whose orphaned processes on the node are killed first."""

    @property
    def name(self) -> HostName:
        """Return the host's name."""
        return HostName(self.work.job, self.work.host)


class Cluster(Protocol):
    """A cluster that runs named hosts on nodes."""

    def capacity(self) -> Capacity:
        """Return the last observed nodes. Raises ClusterUnavailable if the observation is stale."""
        ...

    def observe(self, job: str) -> Mapping[int, HostSeen]:
        """Return the last observation of each of the job's hosts, by number; a host that is not listed is Unknown."""
        ...

    def names(self) -> tuple[HostName, ...]:
        """List all existing hosts. Raises ClusterUnavailable if Ray is unreachable."""
        ...

    def launch(self, order: LaunchRequest) -> None:
        """Create the host, unless it exists."""
        ...

    def end(self, name: HostName, node: str) -> None:
        """Start terminating a host and its process tree.

        Termination is complete once the host is observed as Dead, with `is_cleaned_up` or `node_lost` set.
        """
        ...

    def send_command(self, name: HostName, command: Command) -> None:
        """Pass a command to a host's rank. The host's report shows when it has arrived."""
        ...

    def strike(self, name: HostName, fault: str) -> str:
        """Inject a fault into a host's rank or node. Return an error message, or "" on success."""
        ...

    def drain(self, name: HostName, after: int) -> Batch | None:
        """Return the host's records after number `after`, and acknowledge those before; None if it does not answer."""
        ...

    def request_workers(self, request: WorkerRequest) -> None:
        """Replace the request to the autoscaler. It outlives this connection."""
        ...

    def autoscaler(self) -> AutoscalerSeen:
        """Return the last observation of the autoscaler. It is observed only after a request."""
        ...

    def wait(self, limit: timedelta) -> frozenset[str]:
        """Wait up to `limit` for a host update. Return the jobs updated since the last call."""
        ...

    def forget(self, job: str, keep: Container[int] = ()) -> None:
        """Discard the observations of a job's dead hosts, except for the numbers in `keep`."""
        ...

    def close(self) -> None:
        """Disconnect from the cluster. Hosts keep running."""
        ...
