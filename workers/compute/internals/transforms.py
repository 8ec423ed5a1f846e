"""Seeding and chaining of `mindspore.dataset` transforms that are called one sample at a time."""

import copy
import random
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from mindspore import _c_dataengine
from mindspore.dataset import config
from mindspore.dataset.transforms import py_transforms_util, transforms


class ChainExecutor:
    """Runs a chain of data/chains.py on an array. Each operator gets the seed that its own call would get."""

    def __init__(self, operators: Sequence[Any]) -> None:
        self._operators = operators
        self._options: list[dict[str, Any]] = []
        """The operators' attributes when they were parsed."""
        self._operations: list[Any] = []
        self._executor: Any = None

    def __call__(self, array: Any) -> tuple[Any, ...]:
        """Return the last operator's results."""
        self._parse_if_changed()
        tensors = [_c_dataengine.Tensor(array)]
        for operation in self._operations:
            _seed_next_transform()
            self._executor.UpdateOperation(operation)
            tensors = self._executor(tensors)
        return tuple(tensor.as_array() for tensor in tensors)

    def _parse_if_changed(self) -> None:
        """Follow user code that changes an operator. Otherwise a row would depend on which row was read first."""
        options = [vars(each) for each in self._operators]
        with suppress(ValueError):  # an option is an array
            if options == self._options:
                return
        self._operations = [each.parse() for each in self._operators]
        self._executor = _c_dataengine.Execute(self._operations[0])
        self._options = copy.deepcopy(options)


def set_dataset_seed(seed: int) -> None:
    """Set the seed of mindspore.dataset alone. The public set_seed also reseeds NumPy and `random`."""
    config._config.set_seed(seed)


def _seed_next_transform() -> None:
    set_dataset_seed(random.getrandbits(32))


class DatasetSeed:
    """Gives a transform's call a seed of its own. Calls in a pipeline's threads may overlap."""

    def __init__(self) -> None:
        self.is_restored = False
        """Whether the script's seed applies again after the call. The hashes of programs depend on the call's own."""
        self._scripts_seed = 0
        self._drawn: deque[int] = deque(maxlen=256)

    def call(self, transform: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of a transform."""
        if not self.is_restored:
            _seed_next_transform()
            return transform(*arguments)
        if (present := config.get_seed()) not in self._drawn:
            self._scripts_seed = present
        self._drawn.append(seed := random.getrandbits(32))
        set_dataset_seed(seed)
        try:
            return transform(*arguments)
        finally:
            set_dataset_seed(self._scripts_seed)


DATASET_SEED = DatasetSeed()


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
        return DATASET_SEED.call(plain, self, *parts)  # for all: CutOut is random although its `random` flag is false

    transforms.TensorOperation.__call__ = drawn
    py_transforms_util.random_order = lambda image, operations: shuffled(image, list(operations))
