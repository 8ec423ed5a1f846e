"""Memory-mapped permutations, so that shuffling a large dataset takes no private memory.

A computed permutation would need no storage, but would change the sample order of existing programs.
"""

import logging
import weakref
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path

import numpy as np

from workers.common.errors import StorageError
from workers.data.cache import Cache, Writer, make_key
from workers.data.ragged import map_array
from workers.numerics.sampling import Ids, Sampling, create_shuffler, permutation

MIN_MAPPED_SAMPLES = 1 << 17


class MappedSampling(Sampling):
    """A Sampling whose large permutations are computed once per node. The order is the same."""

    def get_order(self, epoch: int) -> Ids:
        """See Sampling.get_order."""
        return map_permutation(self.seed, epoch, self.length // self.group_size)


@lru_cache(maxsize=2)
def map_permutation(seed: int, epoch: int, length: int) -> Ids:
    """Return the same as `permutation`, from the cache if it is large."""
    if length < MIN_MAPPED_SAMPLES:
        return permutation(seed, epoch, length)
    key = (seed, epoch, length, np.__version__)
    return _map_cached(key, partial(_write_permutation, seed, epoch, length), partial(permutation, seed, epoch, length))


def map_ids(key: object, length: int, compute: Callable[[], Ids]) -> Ids:
    """Return the ids that `compute` selects from `length` rows, once per node and key if the rows are many."""
    if length < MIN_MAPPED_SAMPLES:
        return compute()
    return _map_cached(key, lambda folder: (folder / "order").write_bytes(compute().data), compute)


def _map_cached(key: object, write: Writer, compute: Callable[[], Ids]) -> Ids:
    try:
        entry = Cache().open(make_key("order", key), write, keep=False)
    except StorageError as error:
        logging.getLogger(__name__).warning("shuffling in memory: %s", error)
        return compute()
    order = map_array(entry.folder / "order", np.int64)
    weakref.finalize(order, entry.release)
    return order


def _write_permutation(seed: int, epoch: int, length: int, folder: Path) -> None:
    # On a full disk, a write raises an error, whereas a store to a sparse mapping would raise SIGBUS.
    with (folder / "order").open("wb") as file:
        for begin in range(0, length, MIN_MAPPED_SAMPLES):
            file.write(np.arange(begin, min(begin + MIN_MAPPED_SAMPLES, length), dtype=np.int64).tobytes())
    create_shuffler(seed, epoch).shuffle(np.asarray(np.memmap(folder / "order", np.int64, "r+")))
