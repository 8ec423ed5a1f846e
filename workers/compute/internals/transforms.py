"""Seeding of `mindspore.dataset` transforms that are called one sample at a time."""

import random
from collections.abc import Callable
from typing import Any

from mindspore.dataset import config
from mindspore.dataset.transforms import py_transforms_util, transforms


def seed_transforms() -> None:
    """Seed each call of a MindSpore dataset transform independently.

    MindSpore starts every call from the same seed, which would correlate two random flips or the transforms in a
    RandomApply. RandomOrder would also start from its previous permutation.
    """
    plain: Callable[..., Any] = transforms.TensorOperation.__call__
    shuffled: Callable[..., Any] = py_transforms_util.random_order

    def drawn(self: Any, *parts: Any) -> Any:
        is_list = isinstance(self, transforms.CompoundOperation) and getattr(self, "random", True)
        if is_list and self.implementation != transforms.Implementation.PY:
            made = self._execute_py(*parts)  # calls one operation after another, each of which comes here
            return made[0] if isinstance(made, tuple) and len(made) == 1 else made
        # Seed every transform: CutOut is random although its `random` flag is false. The public set_seed would also
        # reseed NumPy and correlate it with this transform.
        config._config.set_seed(random.getrandbits(32))
        return plain(self, *parts)

    transforms.TensorOperation.__call__ = drawn
    py_transforms_util.random_order = lambda image, operations: shuffled(image, list(operations))
