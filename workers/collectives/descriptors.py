"""The open-file limit of a rank, which is raised as far as its connections need."""

import resource

from workers.common.errors import UnfitNode
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason

DEFAULT_LIMIT = 1024
"""The usual soft limit, which stays available to the program, its data and its checkpoints."""
MIN_SPARE = 128
"""The descriptors that a rank needs besides its connections."""
PER_PEER = 4
"""A connection and a liveness probe, in the process group and in HCCL's side channel."""


def reserve_descriptors(peers: int) -> None:
    """Raise the soft limit for a process group. Raise UnfitNode if the hard limit is too low for it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DEFAULT_LIMIT + PER_PEER * peers
    if hard < MIN_SPARE + 2 * peers:
        raise UnfitNode(Reason.of(Code.OPEN_FILE_LIMIT, count=peers, limit=hard, wanted=wanted))
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(wanted, hard), hard))
