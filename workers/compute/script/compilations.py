"""A log of the graphs that a script's training call compiles, which a resumed call compiles again in the same order.

A graph keeps the Python values and the cells' modes that it was compiled with. Each entry therefore has the state of
that time, as a delta of the objects that the graph can read.

Rerunning whenever a reachable value changes would also rerun a script that only keeps a counter in its configuration.
"""

import contextlib
import functools
import pickle
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from types import FunctionType
from typing import Any, Protocol

import mindspore as ms
import msgspec
import numpy as np
from mindspore import nn

from workers.common.messages.compact import compact
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.internals.graph_cache import GraphCache, Lookup, find_jit_wrapper, is_traced
from workers.compute.script.bindings import Bindings
from workers.compute.script.cells import to_array
from workers.compute.script.constants import ConstantTensors
from workers.compute.script.objects import describe_references, reduce
from workers.compute.script.rng import RANDOM_OPERATORS, changed_rngs, read_rngs, write_rngs
from workers.snapshot.graph import ObjectGraph
from workers.snapshot.nodes import is_project_file

Mode = tuple[bool, str]
"""A cell's `training` flag, and its `phase`, which selects one of its graphs."""
VARIABLES = (ms.Parameter, ms.Generator)
"""A graph reads their values when it runs."""
VALUE_PACKAGES = ("builtins", "functools", "numpy", "mindspore")


class Compilation(msgspec.Struct, frozen=True):
    """One graph, with the state from which it was compiled."""

    call: bytes
    """The pickled cell or function and its arguments, with zeros for the input tensors."""
    execution_mode: int
    records_gradients: bool
    delta: bytes
    modes: dict[str, Mode]
    """The modes that differed from the baseline, by path."""
    rngs: dict[str, bytes] = {}
    """The global generators that advanced during the compilation, which may have drawn a constant."""


class Listener(Protocol):
    """Follows the graphs of an own loop."""

    def recording(self, lookup: Lookup, key: str) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a graph is compiled."""

    def note_use(self, key: str) -> None:
        """Note that a graph is about to run."""

    def differentiating(self, key: str) -> contextlib.AbstractContextManager[None]:
        """Return the context in which the graph of a `@jit` function runs within a gradient."""


class Compiler:
    """Passes the process's compilations to the current call's log, and to the detection of random operators."""

    def __init__(self, bindings: Bindings) -> None:
        self.bindings = bindings
        self.operators = RANDOM_OPERATORS
        self.cache = GraphCache(self)
        self.log: CompilationLog | None = None
        self.listener: Listener | None = None

    def install(self) -> None:
        """Start observing."""
        self.operators.install()
        self.cache.install()

    @contextlib.contextmanager
    def observe_compilation(self, lookup: Lookup, key: str) -> Iterator[None]:
        """See Observer."""
        with (
            self.operators.recording_graph(key),
            self.log.recording(lookup) if self.log else contextlib.nullcontext(),
            self.listener.recording(lookup, key) if self.listener else contextlib.nullcontext(),
        ):
            yield

    def observe_use(self, key: str) -> None:
        """See Observer."""
        self.operators.record_use(key)
        if self.listener is not None:
            self.listener.note_use(key)

    @contextlib.contextmanager
    def observe_jit_run(self, lookup: Lookup, key: str) -> Iterator[None]:
        """See Observer."""
        listener = self.listener if lookup.records_gradients else None
        with (
            self.bindings.running(lookup, key),
            listener.differentiating(key) if listener else contextlib.nullcontext(),
        ):
            yield

    def observe_skipped_run(self, key: str) -> None:
        """See Observer."""
        self.bindings.note_repeated(key)


class CompilationLog:
    """The compilations since a call's baseline. `shared`: the identities of the data pipeline's objects."""

    def __init__(self, graph: ObjectGraph, shared: Collection[Hashable], cache: GraphCache) -> None:
        self._graph = graph
        self._shared = shared
        self._cache = cache
        self._baseline_modes = read_modes(graph)
        self._is_repeating = False
        self.entries: list[Compilation] = []
        self.tensors = ConstantTensors(graph)
        traced = next(filter(is_traced, graph.objects.values()), None)
        self.problem = compact("heard_resume_graph", traced.__qualname__) if traced else ""
        """Why the log is incomplete."""

    @contextlib.contextmanager
    def recording(self, lookup: Lookup) -> Iterator[None]:
        """Add the enclosed compilation, unless it fails."""
        entry = None
        try:
            entry = None if self._is_repeating else self._describe(lookup)
        except Exception as error:  # noqa: BLE001 - arbitrary user objects must not fail the script
            self._report("heard_resume_inspection_failed", repr(error))
        rngs = read_rngs()
        yield
        if entry is not None:
            self.entries.append(msgspec.structs.replace(entry, rngs={name: rngs[name] for name in changed_rngs(rngs)}))

    def _describe(self, lookup: Lookup) -> Compilation | None:
        if self._is_temporary(lookup.owner) or self._is_temporary(lookup.function):
            return None
        name = (lookup.function or type(lookup.owner)).__qualname__
        roots = {name: lookup.owner, f"{name}()": lookup.function}
        roots["arguments"] = self._list_objects([lookup.args, lookup.kwargs])
        readable = ObjectGraph(roots, describe_references)
        call = self._dump_call(lookup)
        if call is None:
            if any(_is_user_code(item) and id(item) in self._graph.paths for item in readable.objects.values()):
                self._report("heard_resume_graph", name)
            return None
        delta = self._capture_constants(readable)
        modes = dict(read_modes(self._graph).items() - self._baseline_modes.items())
        execution_mode = ms.GRAPH_MODE if is_graph_mode() else ms.PYNATIVE_MODE
        return Compilation(call, execution_mode, lookup.records_gradients, delta, modes)

    def _capture_constants(self, readable: ObjectGraph) -> bytes:
        constants = {key for key, path in readable.paths.items() if not isinstance(readable.objects[path], VARIABLES)}
        delta = self._graph.capture(self._shared, reduce, only=constants)
        for path in delta.unrestorable:
            self._report("heard_resume_unrestorable", path)
        for path in delta.excluded:
            self._report("heard_resume_shared_with_dataset", path)
        for path in self.tensors.list_changed():
            self._report("heard_resume_constant_tensor", path)
        self.tensors.watch(readable)
        return delta.data

    def _list_objects(self, value: Any) -> list[Any]:
        """Return the objects among a call's arguments, without its input tensors."""
        if isinstance(value, ms.Tensor):
            return []
        if id(value) in self._graph.paths or not isinstance(value, tuple | list | dict):
            return [value]
        children = value.values() if isinstance(value, dict) else value
        return [item for child in children for item in self._list_objects(child)]

    def _is_temporary(self, item: Any) -> bool:
        """A new cell or local function that the script keeps causes a rerun, so any other's graph is not used again."""
        is_local = isinstance(item, FunctionType) and _is_user_code(item) and "<locals>" in item.__qualname__
        return (is_local or isinstance(item, nn.Cell)) and id(item) not in self._graph.paths

    def _dump_call(self, lookup: Lookup) -> bytes | None:
        callee = lookup.owner
        args = lookup.args
        if lookup.function is not None:
            callee = find_jit_wrapper(lookup, self._graph.objects.values())
            args = args if lookup.owner is None else (lookup.owner, *args)
        return None if callee is None else self._graph.dump((callee, args, lookup.kwargs), _reduce_argument)

    def _report(self, code: str, argument: str) -> None:
        self.problem = self.problem or compact(code, argument)

    def validate(self, entries: Sequence[Compilation]) -> None:
        """Raise if the entries refer to an object that this process lacks."""
        for entry in entries:
            self._graph.load(entry.call)
            self._graph.prepare(entry.delta)

    def repeat(self, entries: Sequence[Compilation], skipped_rngs: Collection[str]) -> None:
        """Compile the graphs of the skipped steps. The objects must be in their baseline state, and return to it."""
        self._is_repeating = True
        for entry in entries:
            write_modes(self._graph, self._baseline_modes | entry.modes)
            write_rngs(entry.rngs, skipped_rngs)
            with self._graph.applying(entry.delta), _using_mode(entry.execution_mode), disable_parameter_broadcast():
                self._compile(entry)
        write_modes(self._graph, self._baseline_modes)
        self._is_repeating = False
        self.entries = [*entries]

    def _compile(self, entry: Compilation) -> None:
        callee, args, kwargs = self._graph.load(entry.call)
        with self._cache.skipping_run(records_gradients=entry.records_gradients):
            if not isinstance(callee, nn.Cell):
                callee(*args, **kwargs)
            elif is_graph_mode():  # the first call also renames duplicate parameters
                nn.Cell.__call__(callee, *args, **kwargs)
            else:
                nn.Cell.compile(callee, *args, **kwargs)


def read_modes(graph: ObjectGraph) -> dict[str, Mode]:
    """Return the modes of all cells by path."""
    cells = ((path, item) for path, item in graph.objects.items() if isinstance(item, nn.Cell))
    return {path: (bool(cell.training), cell.phase) for path, cell in cells}


def write_modes(graph: ObjectGraph, modes: Mapping[str, Mode]) -> None:
    """Apply a result of `read_modes`."""
    for path, (is_training, phase) in modes.items():
        cell = graph.objects.get(path)
        if not isinstance(cell, nn.Cell):
            continue
        if cell.training != is_training:
            cell.add_flags(training=is_training)
        if cell.phase != phase:
            cell.phase = phase


@contextlib.contextmanager
def disable_parameter_broadcast() -> Iterator[None]:
    """Keep a compilation from replacing a rank's restored state, such as batch statistics, with that of rank 0."""
    is_enabled = ms.get_auto_parallel_context("parameter_broadcast")
    if is_enabled:
        ms.set_auto_parallel_context(parameter_broadcast=False)
    try:
        yield
    finally:
        if is_enabled:
            ms.set_auto_parallel_context(parameter_broadcast=True)


@contextlib.contextmanager
def _using_mode(execution_mode: int) -> Iterator[None]:
    """A callback may evaluate in another execution mode than that of training."""
    earlier = ms.GRAPH_MODE if is_graph_mode() else ms.PYNATIVE_MODE
    if execution_mode != earlier:
        set_graph_mode(execution_mode == ms.GRAPH_MODE)
    yield
    if execution_mode != earlier:
        set_graph_mode(earlier == ms.GRAPH_MODE)


def _is_user_code(item: Any) -> bool:
    return isinstance(item, nn.Cell) or (isinstance(item, FunctionType) and is_project_file(item.__code__.co_filename))


def _reduce_argument(item: Any) -> Any:
    """Pickle an input tensor as zeros, and refuse new objects, whose copies would not select the same graph."""
    if isinstance(item, _Zeros):
        return np.zeros, (item.shape, "float32")
    is_value = isinstance(item, type | tuple) or type(item).__module__.partition(".")[0] in VALUE_PACKAGES
    if not is_value or isinstance(item, ms.Parameter):
        raise pickle.PicklingError(type(item).__name__)
    if not isinstance(item, ms.Tensor) or item.dtype == ms.string:
        return reduce(item)
    if item.const_arg:
        return functools.partial(ms.Tensor, const_arg=True), (to_array(item), item.dtype)
    return ms.Tensor, (_Zeros(item.shape), item.dtype)


class _Zeros:
    """Unpickles as an array of zeros, so that a stored snapshot does not depend on the name of a Muster function."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape
