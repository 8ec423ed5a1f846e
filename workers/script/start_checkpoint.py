"""Selection of the checkpoint from which all ranks of a script resume.

A rank that verifies a whole checkpoint selects the same one as its peers. From an object store, each rank reads only
its share, and may not see damage that made a peer fall back. The ranks therefore compare their choices.
"""

import re
import time
from functools import partial

import numpy as np

from workers.common.storage.checkpoints.index import read_specs
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.checkpoints.loading import Loaded, load_newest
from workers.common.storage.interface import Storage
from workers.numerics.state import Array
from workers.script.completion import wait_for_key
from workers.script.snapshots import resume_folder

RANK_PREFIX = re.compile(r"rank-(\d+)/")
POLL_SECONDS = 0.05
AGREEMENT_TIMEOUT_SECONDS = 30.0
"""How long a rank waits for its peers' choices before it verifies the whole checkpoint itself."""


def load_start(storage: Storage, job: str, generation: int, below: int, rank: int, ranks: int) -> Loaded:
    """Load the latest checkpoint numbered below `below` that is intact for all ranks."""
    if storage.is_remote and ranks > 1:
        loaded = load_newest(storage, job, below, partial(_allocate_share, rank, ranks))
        prefix = f"{resume_folder(job)}/restored/{generation}"
        if loaded.number == 0 or _is_agreed(storage, prefix, rank, ranks, loaded.number):
            return loaded
        del loaded  # free its tensors before the next load
    return load_newest(storage, job, below)


def _allocate_share(rank: int, ranks: int, checkpoint: Checkpoint) -> dict[str, Array]:
    """Return arrays for the common tensors and this rank's. The remaining ranks verify those of removed ranks."""
    arrays = {}
    for name, spec in read_specs(checkpoint).items():
        owner = RANK_PREFIX.match(name)
        if owner is None or int(owner[1]) % ranks == rank:
            arrays[name] = np.empty(spec.shape, spec.dtype)
    return arrays


def _is_agreed(storage: Storage, prefix: str, rank: int, ranks: int, number: int) -> bool:
    """Publish this rank's choice, and return whether all ranks have published the same one in time."""
    choice = str(number).encode()
    storage.put(f"{prefix}-{rank}", choice)
    deadline = time.monotonic() + AGREEMENT_TIMEOUT_SECONDS
    return all(wait_for_key(storage, f"{prefix}-{peer}", POLL_SECONDS, deadline) == choice for peer in range(ranks))
