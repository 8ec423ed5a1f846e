"""Per-sample RNG seeding for reproducible data loading.

The global generators of NumPy, random, MindSpore and mindspore.dataset are seeded from (seed, epoch, index) before each
sample. Generators that the program creates itself are not reseeded, so their use during loading is detected.
"""

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from hashlib import blake2b
from typing import Any

import numpy as np

from workers.common.reachability import find_reachable

GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
GLOBAL_GENERATORS = (np.random.mtrand._rand, vars(random)["_inst"])


def seed_sample(*place: int) -> None:
    """Seed all global generators from a sample's (seed, epoch, index)."""
    number = hash_place(place)
    mindspore = sys.modules.get("mindspore")
    if mindspore is not None:
        mindspore.set_seed(number)  # and with it numpy, random and mindspore.dataset
    else:  # a program that has not imported MindSpore does not draw from it
        random.seed(number)
        np.random.seed(number)


def seed_operators(*place: int) -> None:
    """Seed only `random`, as `seed_sample` does. It is faster, and C++ operators get their seeds from there."""
    random.seed(hash_place(place))


def hash_place(place: tuple[int, ...]) -> int:
    """Return the seed for a place, such as (seed, epoch, index)."""
    return int.from_bytes(blake2b(repr(place).encode(), digest_size=4).digest()) >> 1


def capture_generators() -> tuple[Any, ...]:
    """Return the state in which reading a sample has left the global generators."""
    mindspore = sys.modules.get("mindspore")
    return mindspore and mindspore.get_seed(), random.getstate(), np.random.get_state()


def restore_generators(state: tuple[Any, ...]) -> None:
    """Set the global generators to a captured state."""
    seed, python_state, numpy_state = state
    if seed is not None:
        sys.modules["mindspore"].set_seed(seed)
    random.setstate(python_state)
    np.random.set_state(numpy_state)


@contextmanager
def preserving_generators() -> Iterator[None]:
    """Run user code without an effect on the global generators or the program's metrics."""
    state = capture_generators()
    try:
        with GENERATOR_MONITOR.aside():
            yield
    finally:
        restore_generators(state)


class GeneratorMonitor:
    """Monitors generators created by user code, which are not reseeded per sample."""

    def __init__(self) -> None:
        self.aside: Callable[[], AbstractContextManager[None]] = nullcontext
        """A context that suppresses side effects while user code is rerun for comparison."""
        self._earlier_modules = frozenset(sys.modules)
        self._known: list[Any] = []
        self._reads = 0

    def begin(self, aside: Callable[[], AbstractContextManager[None]]) -> None:
        """Record the modules that are loaded before the program is imported, to exclude their generators."""
        self.aside = aside
        self._reads = 0
        self._known = []
        self._earlier_modules = frozenset(sys.modules)

    def states(self, reader: Any) -> list[Any]:
        """Return the states of the program's generators before `reader`, which refers to them, reads a batch."""
        if _is_power_of_two(self._reads + 1):  # search with exponential backoff: most exist after the first sample
            seen = {id(item) for item in (*GLOBAL_GENERATORS, *self._known)}
            found = find_reachable([reader], GENERATORS, self._earlier_modules)
            self._known += [item for item in found if id(item) not in seen]
        return [_state(item) for item in self._known]

    def needs_recheck(self, before: list[Any]) -> bool:
        """Return whether to read the last batch again to check that it is reproducible.

        True if a user generator advanced, and otherwise with exponential backoff, to catch undetectable RNG sources.
        """
        self._reads += 1
        return _is_power_of_two(self._reads) or [_state(item) for item in self._known] != before


def _is_power_of_two(number: int) -> bool:
    return number & (number - 1) == 0


def _state(generator: Any) -> Any:
    match generator:
        case np.random.Generator():
            return repr(generator.bit_generator.state)
        case np.random.RandomState():
            state = generator.get_state(legacy=False)["state"]
            return state["key"].tobytes(), state["pos"]
        case _:
            return generator.getstate()


GENERATOR_MONITOR = GeneratorMonitor()
"""The monitor for this process's program."""


def install_seeding(aside: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
    """Patch RNG sources to depend on the job's seed. Call before importing the program.

    See GeneratorMonitor for `aside`.
    """
    GENERATOR_MONITOR.begin(aside)
    # Unseeded NumPy generators now take their seed from `random` instead of the operating system.
    np.random.bit_generator.randbits = random.getrandbits  # type: ignore[attr-defined]
