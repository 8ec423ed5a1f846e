"""Types that describe a `Model.train` or `Model.fit` call and the state from which it resumes."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Protocol

from workers.numerics.epochs import Place

Restore = Callable[[Collection[str]], None]
"""Applies a saved state, except for the named global random number generators."""


class PythonState(Protocol):
    """The Python objects that a call can change; see workers/compute/script/state.py."""

    inputs: str
    is_seekable: bool

    @property
    def strings(self) -> frozenset[str]:
        """The strings from which output file names may be built."""

    def streams(self) -> list[Any]:
        """Return the open files that the call can write to."""

    def capture(self) -> tuple[bytes, str]:
        """Return the serialized state, and why it is incomplete."""

    def prepare(self, data: bytes, *, is_own: bool, is_over: bool, is_exact: bool) -> tuple[Restore, str]:
        """Deserialize a state. Return the function that applies it, and why the result may be wrong."""


@dataclass(frozen=True, slots=True)
class Call:
    """One call of `Model.train` or `Model.fit`, as the script made it."""

    cells: tuple[Any, ...]
    """The network first, then the optimizer and the training cell."""
    epochs: int
    start: Place
    inspect: Callable[[Collection[int]], PythonState]
    """Takes the baseline, given the ids of the parameters that the checkpoint holds."""
    is_sink: bool = False
    shard: tuple[int, int] = (0, 1)
    """The dataset's `shard_id` and `num_shards`."""

    @property
    def steps(self) -> int:
        """The number of steps that the call asks for."""
        return self.epochs * self.start.batches - self.start.steps

    @property
    def is_mindformers(self) -> bool:
        """Whether the training cell is one of MindFormers, which `--elastic` refuses."""
        return any(type(cell).__module__.startswith("mindformers.wrapper") for cell in self.cells)


@dataclass(frozen=True, slots=True)
class Resumption:
    """Where and how a call resumes."""

    place: Place
    steps: int
    """The batches that the call has consumed."""
    restore: Restore
    has_state: bool = False
    """Whether callback state is restored, and not only parameters."""
    is_exact: bool = False
    """Whether the position is the saved one, and not converted to another epoch length or start."""
    rereads: bool = False
    """Whether the consumed batches are read again."""
