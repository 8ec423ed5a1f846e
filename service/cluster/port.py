"""What does the reconciler ask of a cluster?

Only `drain` and `strike` wait for a host, for seconds at most; all others answer from what was observed last, or only
begin their work. Ray and the fake of the tests pass the same contract tests.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Protocol

from service.cluster.names import HostName
from service.control.spec.sections import Resources
from service.control.state.observation import Capacity, HostSeen
from workers.wire.protocol import Command, Work
from workers.wire.reports import Batch


@dataclass(frozen=True, slots=True)
class Order:
    """A host to be launched."""

    work: Work
    node: str
    resources: Resources
    earlier: tuple[int, ...]
    """Earlier hosts of the job, whose left-over processes on the node are ended first."""

    @property
    def name(self) -> HostName:
        """Return the host's name."""
        return HostName(self.work.job, self.work.host)


class Cluster(Protocol):
    """Named hosts on nodes."""

    def capacity(self) -> Capacity:
        """Return the nodes as last seen. ClusterAway when nothing has been heard for a while."""
        ...

    def observe(self, job: str) -> Mapping[int, HostSeen]:
        """Return the last observation of each of the job's hosts, by number; a host that is not listed is Unknown."""
        ...

    def names(self) -> tuple[HostName, ...]:
        """Return every host that exists now. ClusterAway when Ray does not answer."""
        ...

    def launch(self, order: Order) -> None:
        """Create the host, unless it exists."""
        ...

    def end(self, name: HostName, node: str) -> None:
        """Begin to end a host with its process tree; done once it is observed as Dead, and swept or its node lost."""
        ...

    def tell(self, name: HostName, command: Command) -> None:
        """Pass a command to a host's rank. The host's report shows when it has arrived."""
        ...

    def strike(self, name: HostName, fault: str) -> str:
        """Carry out a fire drill's fault on a host's rank or node; return why that is not possible, or ""."""
        ...

    def drain(self, name: HostName, after: int) -> Batch | None:
        """Return the host's records after number `after`, and acknowledge those before; None if it does not answer."""
        ...

    def wait(self, limit: timedelta) -> frozenset[str]:
        """Sleep until a host has news, at most `limit`; return the jobs with news since the last call."""
        ...

    def forget(self, job: str) -> None:
        """Drop what is known of the dead hosts of a job that has ended."""
        ...

    def close(self) -> None:
        """Disconnect from the cluster; its hosts go on."""
        ...
