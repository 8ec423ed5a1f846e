"""Runs MindSpore's samplers and its shuffle operation on row indices, so that MindSpore decides what they select.

MindSpore's own n-th epoch depends on all earlier ones. Here, each epoch is the first epoch under a seed of its own, so
that any rank can compute it directly.
"""

import copy
import hashlib
import pickle
import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import mindspore as ms
import mindspore.dataset as ds
import numpy as np

from workers.data.order import map_ids
from workers.data.shuffle_buffer import simulate_shuffle
from workers.numerics.sampling import Ids

EPOCH_STRIDE = 1_000_003
"""The distance between the seeds of two epochs. With 1, jobs with adjacent seeds would share their draws."""
UNSEEDED = 5489
"""The seed that MindSpore replaces with entropy from the operating system."""
MAX_ITERATED_ROWS = 1000


def derive_seed(seed: int, epoch: int) -> int:
    """Return the dataset seed of an epoch. The first epoch uses the program's, as plain MindSpore does."""
    derived = (seed + EPOCH_STRIDE * epoch) % (1 << 31) if epoch else seed
    return derived + 1 if derived == UNSEEDED else derived


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed mindspore.dataset, NumPy and `random`, and restore them afterwards."""
    dataset_seed = ds.config.get_seed()
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    ds.config.set_seed(seed)
    try:
        yield
    finally:
        ds.config.set_seed(dataset_seed)
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def digest_sampler(sampler: Any) -> str:
    """Return a digest of a built-in sampler's type and options, without its child."""
    options = {name: value for name, value in vars(sampler).items() if name != "child_sampler"}
    return hashlib.sha256(pickle.dumps((type(sampler).__name__, options))).hexdigest()


def run_sampler(sampler: Any, length: int, seed: int) -> Ids:
    """Return the indices that a built-in sampler, without its child, draws from `length` rows."""
    key = ("sampler", digest_sampler(sampler), length, seed, ms.__version__)
    return map_ids(key, length, partial(_run_sampler, sampler, length, seed))


def _run_sampler(sampler: Any, length: int, seed: int) -> Ids:
    alone = copy.copy(sampler)
    alone.child_sampler = None
    with seeded(seed):
        indices = ds.GeneratorDataset(range(length), ["index"], sampler=alone)
        indices[0]  # creates the operator, which maps an index 100 times faster than an iterator yields a row
        count = indices.get_dataset_size()
        return np.fromiter(map(indices.generator_op.GetMappedIndex, range(count)), np.int64, count)


def run_shuffle(buffer_size: int, length: int, seed: int) -> Ids:
    """Return the order in which `shuffle(buffer_size)` yields `length` rows."""
    key = ("shuffle", buffer_size, length, seed, ms.__version__)
    return map_ids(key, length, partial(_run_shuffle, buffer_size, length, seed))


def _run_shuffle(buffer_size: int, length: int, seed: int) -> Ids:
    """Run MindSpore's shuffle. It takes about 30 s per million rows, so a large one is simulated if that agrees."""
    trial = (min(buffer_size, MAX_ITERATED_ROWS // 2), MAX_ITERATED_ROWS, seed)
    if length > MAX_ITERATED_ROWS and np.array_equal(simulate_shuffle(*trial), _iterate_shuffle(*trial)):
        return simulate_shuffle(buffer_size, length, seed)
    return _iterate_shuffle(buffer_size, length, seed)


def _iterate_shuffle(buffer_size: int, length: int, seed: int) -> Ids:
    with seeded(seed):
        indices = ds.GeneratorDataset(range(length), ["index"], shuffle=False).shuffle(buffer_size)
        rows = indices.create_tuple_iterator(num_epochs=1, output_numpy=True)
        return np.array([index for (index,) in rows], np.int64)
