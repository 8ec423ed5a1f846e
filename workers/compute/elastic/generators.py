"""The global random number generators while an elastic script's callbacks, and its code after training, run.

They would otherwise be as the last sample that this rank has read left them, which depends on the number of ranks.
The seed of mindspore.dataset stays the script's, because each new iterator derives the members of a `split()` from it.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset as ds

from workers.compute.device.runtime import is_cpu_target
from workers.compute.internals import training_loop
from workers.compute.internals.transforms import DATASET_SEED, set_dataset_seed
from workers.data.seeding import capture_generators, hash_place, restore_generators, seed_sample

CALLBACKS = -1
"""Takes the place of the epoch in a sample's seed, and of the micro-batch in an operator's."""
BEGIN = -1
END = -2
"""The places of `on_train_begin` and `on_train_end` among the boundaries."""


class CallbackGenerators:
    """Seeds the generators from the step. Once a callback has seeded one itself, they continue from call to call."""

    def __init__(self, seed: int, dataset_seed: int, memory: SimpleNamespace) -> None:
        self._seed = seed
        self._dataset_seed = dataset_seed
        self._memory = memory
        self._is_seeded_by_script = False
        self.seed_keys: Callable[[int, int, int], None] = lambda seed, step, micro_batch: None
        """Seeds the random operators that the rank has replaced."""

    def seed(self, step: int) -> None:
        """Prepare the generators for a boundary."""
        training_loop.wait_for_operators()  # those of the previous boundary may still read the keys
        self.seed_keys(self._seed, step, CALLBACKS)
        DATASET_SEED.is_restored = True
        dataset_seed = self._dataset_seed
        if self._memory.generators is None:
            seed_sample(self._seed, CALLBACKS, step)
        else:
            state, dataset_seed = self._memory.generators
            restore_generators(state)
        set_dataset_seed(dataset_seed)
        if not is_cpu_target():  # the generator of `mint`, whose random operators have no CPU kernels
            ms.manual_seed(hash_place((self._seed, CALLBACKS, step)))

    @contextmanager
    def lending(self, step: int) -> Iterator[None]:
        """Let a boundary's callbacks run within the context."""
        self.seed(step)
        self._is_seeded_by_script = self._memory.generators is not None
        originals: tuple[Any, Any] = random.seed, np.random.seed  # MindSpore's functions for seeding call these too
        random.seed, np.random.seed = map(self._observe, originals)
        try:
            yield
        finally:
            random.seed, np.random.seed = originals
            DATASET_SEED.is_restored = False  # as on the other ranks
        if self._is_seeded_by_script:
            self._memory.generators = capture_generators(), ds.config.get_seed()

    @contextmanager
    def ignoring_seeds(self) -> Iterator[None]:
        """Let the data loader seed its samples within the context."""
        before = self._is_seeded_by_script
        dataset_seed = ds.config.get_seed()
        yield
        set_dataset_seed(dataset_seed)
        self._is_seeded_by_script = before

    def _observe(self, seed: Callable[..., None]) -> Callable[..., None]:
        def observed(*args: Any, **kwargs: Any) -> None:
            self._is_seeded_by_script = True
            seed(*args, **kwargs)

        return observed
