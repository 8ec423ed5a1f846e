"""Detection of a script's seeded random operators, whose RNG state is inside the kernel and prevents an exact resume.

Such an operator is a primitive with a nonzero seed attribute. An unseeded one gives other numbers in every run, so
resuming loses nothing.
"""

import functools
import inspect
from collections.abc import Iterable
from typing import Any

from mindspore import ops

SEED_ATTRIBUTES = frozenset({"seed", "seed0", "seed1", "seed2", "Seed0", "Seed1"})


class RandomOperators:
    """Records the random primitives that are created (by graph compilation) or called (in PyNative mode)."""

    def __init__(self) -> None:
        self._latest: Any = None
        self._seeded = ""
        self._kinds = {kind for kind in _subclasses(ops.Primitive) if _takes_seed(kind)}

    def install(self) -> None:
        """Start recording."""
        self._wrap(ops.Primitive, "__init__")
        for kind in self._kinds:
            self._wrap(kind, "__call__")

    def _wrap(self, kind: type, name: str) -> None:
        original = getattr(kind, name)

        @functools.wraps(original)
        def recorded(primitive: Any, *args: Any, **kwargs: Any) -> Any:
            if type(primitive) in self._kinds:
                self.find_seeded()
                self._latest = primitive  # examined later: a constructor sets the seeds after this call
            return original(primitive, *args, **kwargs)

        setattr(kind, name, recorded)

    def reset(self) -> None:
        """Forget the operators used so far: a restarted script runs the code outside training calls again."""
        self._latest = None
        self._seeded = ""

    def find_seeded(self, reachable: Iterable[Any] = ()) -> str:
        """Return the name of a seeded operator that was recorded or is among `reachable`, or ""."""
        for item in (self._latest, *reachable):
            if type(item) in self._kinds and any(vars(item).get(name) for name in SEED_ATTRIBUTES):
                self._seeded = self._seeded or type(item).__name__
        return self._seeded


def _subclasses(kind: Any) -> set[type]:
    return {each for child in kind.__subclasses__() for each in (child, *_subclasses(child))}


def _takes_seed(kind: Any) -> bool:
    constructor = inspect.unwrap(getattr(kind.__init__, "decorated_func", kind.__init__))
    return hasattr(constructor, "__code__") and not SEED_ATTRIBUTES.isdisjoint(constructor.__code__.co_varnames)
