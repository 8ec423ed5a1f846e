"""An installation's isolation settings, and how they reach the processes of a node."""

import json
import os
from dataclasses import asdict, dataclass, field

VARIABLE = "MUSTER_NODE_ISOLATION"


@dataclass(frozen=True)
class Isolation:
    """The options of `--isolation teams`."""

    accounts: dict[str, str] = field(default_factory=dict)
    """Existing OS accounts by team. Other teams get a uid that has no account."""
    shared: tuple[str, ...] = ()
    """Paths that Landlock allows. File permissions still apply."""
    landlock: bool = True
    cgroup: str = ""
    """A cgroup v2 directory that the operator has delegated."""
    rank_tasks: int = 8192
    """The limit on a rank's processes and threads."""
    rank_scratch: int = 500 << 30
    """The limit on a rank's working and temporary files, in bytes."""


@dataclass(frozen=True)
class NodeIsolation:
    """The settings, and this node's folder for the teams' files."""

    options: Isolation
    folder: str

    def export(self) -> dict[str, str]:
        """Return the variable that `read_node_isolation` reads."""
        return {VARIABLE: json.dumps([asdict(self.options), self.folder])}


def read_node_isolation() -> NodeIsolation | None:
    """Return the settings that this process's supervisor has exported, or None without isolation."""
    if not (text := os.environ.get(VARIABLE)):
        return None
    options, folder = json.loads(text)
    return NodeIsolation(Isolation(**options), folder)
