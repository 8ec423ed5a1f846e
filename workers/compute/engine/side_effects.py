"""Run-time checks that graph mode's forward and backward passes have no side effects outside the declared buffers.

The startup probe sees one micro-batch. These checks cover the others: graphs compiled for new input shapes, branches
that were not taken, and parameter writes that change a value only for some inputs.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
from mindspore import nn

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import DeviceArray, Value, are_equal, concatenate, digest_arrays, may_differ, to_host
from workers.compute.device.transfer import Transfer
from workers.compute.rng.eager_checks import read_generators
from workers.compute.rng.graph_checks import refuse_random, serialize_subgraphs
from workers.compute.rng.graph_summary import summarize_graph

Snapshot = bytes | DeviceArray
MAX_JOINED_SIZE = 1 << 14
"""Watched values up to this many elements share one copy on a device."""


@dataclass(frozen=True, slots=True)
class Inspection:
    """The inspection results of a graph cell."""

    compilations: int = 0
    writable: frozenset[str] = frozenset()
    """The parameters that one of its compilations may write."""


class SideEffectGuard:
    """Watches the runs of a model's graphs.

    `constants` maps the names of the parameters that they must not change to their names in the state.
    """

    def __init__(self, constants: Mapping[str, str], transfer: Transfer, cells: Sequence[nn.Cell]) -> None:
        self._constants = constants
        self._transfer = transfer
        self._cells = cells
        self._inspections: dict[int, Inspection] = {}

    @contextmanager
    def watch(self, graph: nn.Cell) -> Iterator[None]:
        """Raise ProgramError if the enclosed run compiles a stateful random operator or changes a constant."""
        known = self._inspections.get(id(graph), Inspection())
        before = {name: take_snapshot(self._get_value(name)) for name in known.writable}
        yield
        if len(graph.compile_cache) != known.compilations:
            self._transfer.bind()  # a first run may move the parameters
            self._inspections[id(graph)] = self._inspect(graph, known)
        changed = (name for name, snapshot in before.items() if has_changed(self._get_value(name), snapshot))
        refuse_undeclared(sorted(changed))

    def _inspect(self, graph: nn.Cell, known: Inspection) -> Inspection:
        proto = graph.get_func_graph_proto()
        what = Reason.of("who_both") if graph.training else Reason.of("who_evaluation")
        refuse_random(what, proto + serialize_subgraphs(graph, proto), self._cells)
        written = summarize_graph(proto).written
        return Inspection(len(graph.compile_cache), known.writable | (written & self._constants.keys()))

    def _get_value(self, name: str) -> Value:
        return self._transfer.get_value(self._constants[name])


class Watchlist:
    """Values that must not change. On a device, the check launches a few kernels and downloads one flag."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._digests: dict[str, tuple[Value, bytes]] = {}
        self._copies: list[tuple[dict[str, DeviceArray], DeviceArray]] = []

    def add(self, values: Mapping[str, Value]) -> None:
        """Record the values that are not yet watched."""
        groups: dict[object, dict[str, DeviceArray]] = defaultdict(dict)
        for name, value in values.items():
            if name in self._names:
                continue
            if not isinstance(value, DeviceArray):
                self._digests[name] = value, digest_arrays([value])
            elif value.size:
                groups[value.dtype if value.size <= MAX_JOINED_SIZE else name][name] = value
        self._names.update(values)
        self._copies += [(group, _join(group) if len(group) > 1 else _join(group).copy()) for group in groups.values()]

    def list_changed(self) -> list[str]:
        """Return the names of the values that differ from their records."""
        changed = [name for name, (value, digest) in self._digests.items() if has_changed(value, digest)]
        if not may_differ([(_join(group), copy) for group, copy in self._copies]):
            return changed
        for group, copy in self._copies:
            before = np.split(to_host(copy).reshape(-1), [*accumulate(value.size for value in group.values())])
            pairs = zip(group.items(), before, strict=False)  # the last piece is empty
            changed += [name for (name, value), old in pairs if to_host(value).tobytes() != old.tobytes()]
        return changed


def _join(group: Mapping[str, DeviceArray]) -> DeviceArray:
    values = [*group.values()]
    return concatenate(values) if len(values) > 1 else values[0]


def take_snapshot(value: Value) -> Snapshot:
    """Record a value for `has_changed`. One in device memory is copied there, because a hash would need a download."""
    return value.copy() if isinstance(value, DeviceArray) else digest_arrays([value])


def has_changed(value: Value, snapshot: Snapshot) -> bool:
    """Return whether a value differs from a snapshot."""
    if isinstance(snapshot, bytes):
        return digest_arrays([value]) != snapshot
    return not are_equal(value, snapshot)


def refuse_undeclared(changed: Sequence[str]) -> None:
    """Raise ProgramError if a forward pass changed parameters that are not buffers."""
    if changed:
        raise ProgramError(Reason.of("refused_forward_changes", names=", ".join(changed)))


@contextmanager
def refuse_constant_noise() -> Iterator[None]:
    """Raise ProgramError if the enclosed compilation draws from the global generator of Python or NumPy."""
    before = read_generators()
    yield
    if read_generators() != before:
        raise ProgramError(Reason.of(Code.HEARD_CONSTANT_NOISE))


def read_numeric_attributes(network: nn.Cell) -> dict[str, str]:
    """Return the public Python numbers that a network's cells hold, by attribute path."""
    return {
        f"{path}.{name}".lstrip("."): repr(value)
        for path, cell in network.cells_and_names()
        for name, value in vars(cell).items()
        if type(value) in (int, float) and not name.startswith("_")
    }


def describe_python_state(before: Mapping[str, str], after: Mapping[str, str]) -> tuple[str, ...]:
    """Return a warning about attributes that forward passes change. It is no error: they may serve logging alone."""
    changed = ", ".join(name for name in before if after.get(name) != before[name])
    if not changed:
        return ()
    return (Reason.of("heard_python_state", names=changed),)
