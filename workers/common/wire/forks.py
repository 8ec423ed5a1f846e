"""The protocol between a host and its node's fork server: file names, environment variables and the request."""

from pathlib import Path

import msgspec

from workers.common import entry_points

SOCKET = "socket"
"""The listening socket in a fork server's directory."""
CORRUPTION_FILE = ".muster-corrupt"
"""A drill creates this file in a rank's folder, which makes the rank fail its next audit."""
GROUP_FILE = "group"
"""The file in the folder of a server, or of a rank, that names its process group."""
MARK = "MUSTER_HOST"
"""The marker variable that identifies all processes of one host."""
INSTALLATION = "MUSTER_INSTALLATION"
"""The variable that tells the ranks of two installations apart. A copied or restored one has the same markers."""
MARK_PADDING = "MUSTER_ROOM"
"""A padding variable in the server's environment. Each rank overwrites it to make its marker visible in /proc."""
SCRATCH_VARIABLE = "MUSTER_SCRATCH"
"""The scratch directory of a joined node, which its hosts use instead of the path that the controller sends."""
FIXED = {
    "PYTHONPATH": str(Path(__file__).resolve().parents[3]),
    "PYTHONUNBUFFERED": "1",
    "PYTHONHASHSEED": "0",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}
"""Variables that reproducibility and Muster's imports depend on. A spec can only extend PYTHONPATH."""
JOB_PYTHONPATH = "MUSTER_JOB_PYTHONPATH"
"""Carries the spec's PYTHONPATH to the rank, which resolves its relative entries."""


class Kind(msgspec.Struct, frozen=True):
    """The kind of rank that a fork server starts."""

    entry: str
    """The module whose `run_and_exit` function is the rank's entry point."""
    loads: str
    """The module to preload before forking. If empty, each rank starts in a new interpreter."""


PROGRAM = Kind(entry_points.PROGRAM_RANK.module, entry_points.RANK_SESSION.module)
SCRIPT = Kind(entry_points.SCRIPT_RANK.module, entry_points.SCRIPT_RANK.module)


class Fork(msgspec.Struct, frozen=True):
    """A request for a rank process. The channel and output file descriptors are sent as ancillary data."""

    mark: str
    """The environment entry that identifies the rank's processes."""
    folder: str
    """The rank's working directory."""
    late: dict[str, str]
    """Per-rank environment variables, set after the fork."""
    niceness: int
    host: int
    """The host's process id. The host is allowed to read the rank's stack."""
    cpus: tuple[int, ...] = ()
    """The rank's CPU affinity. Empty: the server's."""
