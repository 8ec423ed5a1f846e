"""Per-sample RNG seeding for reproducible data loading.

The global generators of NumPy, random, MindSpore and mindspore.dataset are seeded from (seed, epoch, index) before each
sample. Generators that the program creates itself are not reseeded, so their use during loading is detected.
"""

import gc
import random
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from hashlib import blake2b
from typing import Any

import numpy as np

GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


def seed_sample(*place: int) -> None:
    """Seed all global generators from a sample's (seed, epoch, index)."""
    number = int.from_bytes(blake2b(repr(place).encode(), digest_size=4).digest()) >> 1
    mindspore = sys.modules.get("mindspore")
    if mindspore is not None:
        mindspore.set_seed(number)  # and with it numpy, random and mindspore.dataset
    else:  # a program that has not imported MindSpore does not draw from it
        random.seed(number)
        np.random.seed(number)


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
        self._others: list[Any] = []
        self._known: list[Any] = []
        self._reads = 0

    def begin(self, aside: Callable[[], AbstractContextManager[None]]) -> None:
        """Record the generators that exist before the program is imported, to exclude them."""
        self.aside = aside
        self._reads = 0
        self._known = []
        with tempfile.NamedTemporaryFile():  # Python makes its generator of temporary names at the first use
            self._others = _find_generators()

    def scan(self) -> None:
        """Add the generators that the program has created since the last scan."""
        seen = {id(item) for item in (*self._others, *self._known)}
        self._known += [item for item in _find_generators() if id(item) not in seen]

    def states(self) -> list[Any]:
        """Return the states of the program's generators before a batch is read."""
        if _is_power_of_two(self._reads + 1):  # rescan with exponential backoff: most exist after the first sample
            self.scan()
        return [_state(item) for item in self._known]

    def needs_recheck(self, before: list[Any]) -> bool:
        """Return whether to read the last batch again to check that it is reproducible.

        True if a user generator advanced, and otherwise with exponential backoff, to catch undetectable RNG sources.
        """
        self._reads += 1
        return _is_power_of_two(self._reads) or [_state(item) for item in self._known] != before


def _is_power_of_two(number: int) -> bool:
    return number & (number - 1) == 0


def _find_generators() -> list[Any]:
    # Compare the types: isinstance would fail for a weak proxy whose object is gone.
    return [item for item in gc.get_objects() if type(item) in GENERATORS]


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


def freeze_objects() -> None:
    """Call `gc.freeze`. It hides all present objects from later scans, so the program's generators are found first."""
    GENERATOR_MONITOR.scan()
    gc.freeze()


def install_seeding(aside: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
    """Patch RNG sources to depend on the job's seed. Call before importing the program.

    See GeneratorMonitor for `aside`.
    """
    GENERATOR_MONITOR.begin(aside)
    # Unseeded NumPy generators now take their seed from `random` instead of the operating system.
    np.random.bit_generator.randbits = random.getrandbits  # type: ignore[attr-defined]
