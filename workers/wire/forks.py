"""What do a host and its node's fork server agree on?

The server's folder, and what a host asks for. It must not start anything.
"""

import msgspec

SOCKET = "socket"
"""The file in a fork server's folder at which it listens."""
GROUP_FILE = "group"
"""The file in the folder of a server, or of a rank, that names its process group."""
ROOM = "MUSTER_ROOM"
"""A variable of the server, as long as any mark: each rank writes its own mark over it, for others to see."""


JOB_PYTHONPATH = "MUSTER_JOB_PYTHONPATH"
"""Carries the spec's PYTHONPATH to the rank, which resolves its relative entries."""
VISIBLE = "ASCEND_RT_VISIBLE_DEVICES"
"""The variable by which Ray says which NPUs a process may use, and by which CANN shows it no others."""


class Kind(msgspec.Struct, frozen=True):
    """What a server's ranks do."""

    entry: str
    """The module whose `live` is a rank."""
    loads: str
    """The module with all that such a rank needs before it has its work."""


PROGRAM = Kind("workers.rank.rank_main", "workers.rank.session")
SCRIPT = Kind("workers.script.rank", "workers.script.rank")


class Fork(msgspec.Struct, frozen=True):
    """What a host asks for: a rank process with the host's channel and output, which are sent beside it."""

    mark: str
    """The entry in the environment by which the rank's processes are found."""
    folder: str
    """Where the rank works."""
    late: dict[str, str]
    """Variables that this rank has in its environment, and others of the same server have not."""
    niceness: int
    host: int
    """The process that asks, and may read the rank's stack."""
