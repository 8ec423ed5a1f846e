"""The state of a script's global random number generators, and detection of its random operators.

A seeded operator is a primitive with a nonzero seed attribute. Its state is inside the kernel, and prevents an exact
resume. An unseeded one gives other numbers in every run, so resuming loses nothing, but cannot be proved.
"""

import contextlib
import functools
import inspect
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import xxhash
from mindspore import ops

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.compute.device.runtime import is_cpu_target
from workers.compute.internals.seeded_kernels import can_reach_kernels
from workers.compute.script.objects import GLOBAL_RNGS
from workers.snapshot import nodes

SEED_ATTRIBUTES = frozenset({"seed", "seed0", "seed1", "seed2", "Seed0", "Seed1"})
CONVERSION_PROBE = "__setattr_flag__"
"""The compiler looks for this attribute when it adds a primitive to a graph, but not in a dead branch."""
SEEDLESS = frozenset(
    {
        "Cauchy",
        "Dropout2D",
        "Dropout3D",
        "LogNormalReverse",
        "MultinomialWithReplacement",
        "NonDeterministicInts",
        "Randperm",
        "RandpermV2",
    }
)
"""Random primitives without a seed attribute. Those that take a seed as an input choose their own by default."""


def read_rngs() -> dict[str, bytes]:
    """Return the states of the global random number generators."""
    return {name: nodes.describe(rng).states[0].read() for name, rng in GLOBAL_RNGS.items()}


def changed_rngs(before: dict[str, bytes]) -> set[str]:
    """Return the names of the global generators that were used since `before` was read."""
    return {name for name, state in read_rngs().items() if state != before[name]}


def write_rngs(states: Mapping[str, bytes], skipped: Collection[str]) -> None:
    """Set the global generators, except the named ones."""
    for name, state in states.items():
        write = nodes.describe(GLOBAL_RNGS[name]).states[0].write
        if write is not None and name not in skipped:
            write(state)


class RandomOperators:
    """Records the random primitives that are called in PyNative mode, or are part of a graph that runs."""

    def __init__(self) -> None:
        self._latest: Any = None
        self._seeded = ""
        self.compiled: dict[str, str] = {}
        """The name of a seeded operator in each graph that has one, by the graph's cache key."""
        self._unseeded = ""
        self._compiled_unseeded: dict[str, str] = {}
        self._kinds: set[type] = set()
        self._random_kinds: set[type] = set()
        self.observe: Callable[[Any, str, tuple[Any, ...]], contextlib.AbstractContextManager[None]] | None = None
        """Gives the context in which an operator is "created", "called" with inputs, or "compiled" into a graph."""

    def install(self) -> None:
        """Start recording, unless it has started."""
        if self._kinds:
            return
        self._kinds = {kind for kind in _subclasses(ops.Primitive) if _takes_seed(kind)}
        self._random_kinds = self._kinds | {kind for kind in _subclasses(ops.Primitive) if kind.__name__ in SEEDLESS}
        self._wrap(ops.Primitive, "__init__")
        for kind in self._random_kinds:
            self._wrap(kind, "__call__")
            self._wrap(kind, "__getattr__")

    def _wrap(self, kind: type, name: str) -> None:
        original = getattr(kind, name)

        @functools.wraps(original)
        def recorded(primitive: Any, *args: Any, **kwargs: Any) -> Any:
            if type(primitive) in self._kinds and name != "__getattr__":
                self.find_seeded()
                self._latest = primitive  # examined later: a constructor sets the seeds after this call
            if name == "__call__" or (name == "__getattr__" and args == (CONVERSION_PROBE,)):
                self._record_run(primitive)
                event = "called" if name == "__call__" else "compiled"
            else:
                event = "created" if name == "__init__" and type(primitive) in self._kinds else ""
            if not event or self.observe is None:
                return original(primitive, *args, **kwargs)
            with self.observe(primitive, event, args):
                return original(primitive, *args, **kwargs)

        setattr(kind, name, recorded)

    def _record_run(self, primitive: Any) -> None:
        # The state of Generator is in parameters.
        is_stateless = vars(primitive).get("keep_prob") == 1 or type(primitive).__name__ == "Generator"
        is_continued = self.observe is not None and has_fixed_seed(primitive)
        if not (_has_seed(primitive) or is_stateless or is_continued):
            self._unseeded = self._unseeded or type(primitive).__name__

    @contextlib.contextmanager
    def recording_graph(self, key: str) -> Iterator[None]:
        """Attribute the operators that the enclosed compilation creates to its graph."""
        earlier = self.find_seeded()
        earlier_unseeded = self._unseeded
        self.reset()
        try:
            yield
        finally:
            if self._unseeded:
                self._compiled_unseeded[key] = self._unseeded
            self._unseeded = earlier_unseeded or self._unseeded
            if name := self.find_seeded():
                self.compiled[key] = name
            self._seeded = earlier or name

    def record_use(self, key: str) -> None:
        """Record the operators of a graph, which may have been compiled before the last `reset`."""
        self._seeded = self._seeded or self.compiled.get(key, "")
        self._unseeded = self._unseeded or self._compiled_unseeded.get(key, "")

    def reset(self) -> None:
        """Forget the operators used so far: a restarted script runs the code outside training calls again."""
        self._latest = None
        self._seeded = ""
        self._unseeded = ""

    def find_unseeded(self) -> str:
        """Return the name of an unseeded random operator that has run, alone or in a compiled graph, or ""."""
        return self._unseeded

    def find_seeded(self, reachable: Iterable[Any] = ()) -> str:
        """Return the name of a seeded operator that was recorded or is among `reachable`, or ""."""
        for item in (self._latest, *reachable):
            if type(item) in self._kinds and any(vars(item).get(name) for name in SEED_ATTRIBUTES):
                self._seeded = self._seeded or type(item).__name__
        return self._seeded


RANDOM_OPERATORS = RandomOperators()


def find_randomness() -> str:
    """Return the compact reason why the steps give other results in every run, or ""."""
    name = RANDOM_OPERATORS.find_unseeded()
    return name and compact("heard_resume_unseeded", name)


def find_rounding() -> str:
    """Return the compact reason why the same step may round differently in another run.

    There always is one: CPU kernels divide their work by timing (workers/compute/internals/thread_pools.py), and a
    script on an accelerator may use them too.
    """
    is_deterministic = os.environ.get("HCCL_DETERMINISTIC") in ("true", "strict")  # `set_deterministic` sets it
    return compact(
        Code.HEARD_RESUME_ROUNDING if is_cpu_target() or is_deterministic else "heard_resume_device_rounding"
    )


def digest_rngs() -> dict[str, str]:
    """Return a digest of the state of each global random number generator."""
    return {name: xxhash.xxh3_64_hexdigest(state) for name, state in read_rngs().items()}


def is_seeded(primitive: Any) -> bool:
    """Return whether a random operator's result depends on how often its kernel has run."""
    return (_has_seed(primitive) or has_fixed_seed(primitive)) and vars(primitive).get("keep_prob") != 1


def has_fixed_seed(primitive: Any) -> bool:
    """Return whether an operator takes no seed, yet gives the same numbers in every run. Equal ones share a kernel."""
    return type(primitive).__name__ in ("Dropout2D", "Dropout3D") and is_cpu_target() and can_reach_kernels()


def _has_seed(primitive: Any) -> bool:
    return any(vars(primitive).get(name) not in (None, 0, -1) for name in SEED_ATTRIBUTES)


def _subclasses(kind: Any) -> set[type]:
    return {each for child in kind.__subclasses__() for each in (child, *_subclasses(child))}


def _takes_seed(kind: Any) -> bool:
    constructor = inspect.unwrap(getattr(kind.__init__, "decorated_func", kind.__init__))
    return hasattr(constructor, "__code__") and not SEED_ATTRIBUTES.isdisjoint(constructor.__code__.co_varnames)
