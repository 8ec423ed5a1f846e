"""What has been observed of a job's hosts and storage?

Values only: the last report of each host, and what the storage says. A host without news is not a dead host. This
module must not observe anything itself.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from workers.messages.reason import NOTHING, Reason
from workers.wire.reports import HostReport


@dataclass(frozen=True, slots=True)
class Reporting:
    """The host's last report."""

    report: HostReport
    is_reachable: bool = True
    """Whether the host answered the last call."""
    is_silent: bool = False
    """Whether it has left several calls in a row without an answer."""


@dataclass(frozen=True, slots=True)
class Starting:
    """The actor exists but has not reported to this controller yet."""

    is_silent: bool = False
    """Whether it has left several calls in a row without an answer."""


@dataclass(frozen=True, slots=True)
class Dead:
    """Ray says that the actor is gone."""

    why: str
    node_lost: bool
    is_swept: bool
    """Whether its whole process tree was seen to be gone, too."""
    is_full: bool = False
    """Whether Ray ended it because its node had no memory left."""
    is_away: bool = False
    """Whether it could not be ended, though Ray does not call its node dead."""


@dataclass(frozen=True, slots=True)
class Unknown:
    """No such actor is known."""


HostSeen = Reporting | Starting | Dead | Unknown


@dataclass(frozen=True, slots=True)
class SealSeen:
    """The seal before a generation: checkpoints with a lineage number below `number` count for its start."""

    generation: int
    number: int


@dataclass(frozen=True, slots=True)
class Notice:
    """Why a rank's place will be taken away, and when, if that is known."""

    why: Reason
    by: datetime | None = None


@dataclass(frozen=True, slots=True)
class Seen:
    """Everything observed of one job."""

    hosts: Mapping[int, HostSeen] = field(default_factory=dict)
    seal: SealSeen | None = None
    result: Mapping[str, Any] | None = None
    """Its end record, once there is one."""
    displaced: frozenset[int] = frozenset()
    """Its hosts on nodes that this cluster never had."""
    notices: Mapping[int, Notice] = field(default_factory=dict)
    """By host, for hosts on nodes that all ranks must leave."""

    def host(self, number: int) -> HostSeen:
        """Return what was seen of a host."""
        return self.hosts.get(number, Unknown())


@dataclass(frozen=True, slots=True)
class Node:
    """One node of the cluster."""

    id: str
    name: str
    total: Mapping[str, float]
    """Its resources by Ray's names."""
    is_alive: bool = True
    closed: Reason = NOTHING
    """Why no new rank may start on it; empty while one may."""
    notice: Notice | None = None
    """Why the ranks on it must leave."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """All nodes of the cluster; none while Ray does not answer."""

    nodes: tuple[Node, ...] = ()
