"""The Python objects that the training of an elastic script reads, which its callbacks must not change.

They are compared before and after each call of the user's callbacks. The bulk of a dataset would make that slow, so
between two steps of an epoch it is compared only if a callback can reach it, and large arrays are read-only instead.
"""

import ctypes
import dis
import os
import re
import sys
import threading
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from multiprocessing import sharedctypes, synchronize
from types import FunctionType
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn
from mindspore import dataset as ds

from workers.common.messages.reason import Reason
from workers.compute.elastic.callbacks import CallbackLoop
from workers.compute.elastic.gradient_hooks import GradientHooks
from workers.compute.elastic.interception import TrainCall
from workers.compute.elastic.observers import is_observing_hook
from workers.compute.elastic.readings import (
    MISSING,
    CellTables,
    Change,
    Key,
    list_changes,
    list_names_in_class,
    read_baseline,
    read_objects,
)
from workers.compute.internals import training_loop
from workers.compute.internals.cells import HOOKS
from workers.compute.internals.iterators import list_iterators
from workers.compute.rng.dropout import Hashing
from workers.compute.rng.substitution import REPLACED
from workers.compute.script.objects import DATASET_PARTS, describe, describe_references
from workers.compute.script.state import list_names_in_code
from workers.data.batching import BATCHES
from workers.data.structure import may_run_python
from workers.numerics.state import Array
from workers.snapshot.graph import ObjectGraph
from workers.snapshot.nodes import MAX_INSPECTED_BYTES, Node, State, attributes, is_project_file, nested_code

PROTECTED_BYTES = 16 << 20
"""A larger array is read-only while callbacks run, unless it is compared."""
BULK_BYTES = 64 << 10
BULK_LENGTH = 256
DATASET_INPUTS = frozenset(DATASET_PARTS) - {"batch_size"}
"""The attributes through which a callback can get from a pipeline to its data."""
CONTEXT_CELLS = frozenset({"train_network", "network", "optimizer", "loss_fn"})
"""The entries of a callback's context that are cells."""
ATTRIBUTE_LOOKUPS = frozenset({"getattr", "hasattr", "attrgetter", "vars", "__dict__", "asdict", "eval"})
"""The names with which code reads an attribute whose name is a string."""
SHARED_NUMBERS: Any = sharedctypes.Synchronized, ctypes.c_int.__base__
SHARED_ARRAYS: Any = sharedctypes.SynchronizedArray, ctypes.Array


def describe_bounded(item: Any, unread: Collection[int] | None = None, limit: int = MAX_INSPECTED_BYTES) -> Node:
    """Return the node of an object, without the values of the parameters in `unread`, or else of all."""
    if isinstance(item, np.ndarray | Tensor) and item.nbytes > limit and not isinstance(item, Parameter):
        return Node()
    is_unread = isinstance(item, Parameter) and (unread is None or id(item) in unread)
    return describe(item, {id(item)} if is_unread else ())


class TrainingObjects:
    """What the training cell and the dataset can read. A change would reach only the rank that runs the callbacks."""

    graph: ObjectGraph

    def __init__(self, call: TrainCall) -> None:
        """Create it before the network and the dataset first run, to learn what they change themselves."""
        self._model = call.model
        self._roots = {
            "train_network": training_loop.get_train_network(call.model),
            "dataset": call.arguments["train_dataset"],
        }
        self._unused: ObjectGraph | None = ObjectGraph(self._roots, _describe_unused)
        self._scratch: set[tuple[int, Any]] = set()
        """(Owner's id, member) of what may change: the callbacks' own keys, and what the training itself writes."""
        self._caches: set[int] = set()
        """The ids of the dicts to which the training adds keys."""
        self._initialized: set[tuple[int, Any]] = set()
        """The attributes that the first forward passes have set."""
        self._notes: dict[str, Reason] = {}
        """The warnings about accepted changes and reads, by their labels."""
        self._noted: set[str] = set()

    def begin(self, loop: CallbackLoop) -> None:
        """Begin to watch, on the rank that runs the callbacks."""
        roots = self._roots | {"network": loop.network, "dropout": (*REPLACED.values(),), "os.environ": os.environ}
        roots["gradient_hooks"] = GradientHooks(self._roots["train_network"].get_parameters())
        self.graph = ObjectGraph(roots, _describe_training)
        self.names = list_names_in_code(self.graph)
        """The names and string constants in the user's code that the training can run."""
        self._strings = {value for owner, value in self.graph.baseline_values() if _is_setting(owner, value)}
        self._last = read_baseline(self.graph)
        self._cells = CellTables(self.graph)
        self._learn_from_startup()
        reached, self._callback_names, self._own_names = _find_reached(loop.custom, self.graph)
        self._may_stop = "request_stop" in self._callback_names
        self._step_keys = _select_step_keys(self.graph, ObjectGraph(roots, describe_outline), reached)
        if self.names.isdisjoint(("environ", "getenv")):
            self._step_keys.remove((self.graph.paths[id(os.environ)], 0))
        self._protected = _list_protected(self.graph.objects.values(), reached)
        self._never_compared = [each for each in self._protected if _find_base(each).nbytes > MAX_INSPECTED_BYTES]

    def _learn_from_startup(self) -> None:
        unused = self._unused
        self._unused = None
        assert unused is not None, "a rank begins once"
        for change in list_changes(unused, read_baseline(unused), read_objects(unused)):
            self._note_cache(change)
            if isinstance(change.owner, list) and has_empty_slots(change.old):  # a cache, which an evaluation fills too
                self._scratch.add((id(change.owner), change.member))
            if isinstance(change.owner, nn.Cell) and not isinstance(change.new, nn.Cell):
                self._initialized.add((id(change.owner), change.member))

    def accept_initialized(self) -> None:
        """Take those for scratch values. A rank that takes over evaluates before it has seen a step change them."""
        self._scratch |= self._initialized

    @contextmanager
    def watching(self, *, is_between_epochs: bool) -> Iterator[list[str]]:
        """Yield a list, which afterwards names the changes within the context that the training could read."""
        for change in self._poll(is_between_epochs):
            self._note_cache(change)
            self._note_reader(change)
            self._scratch.add((id(change.owner), change.member))
        changed: list[str] = []
        iterators = list_iterators()
        with protecting_arrays(self._never_compared if is_between_epochs else self._protected):
            yield changed
        if training_loop.get_train_network(self._model) is not self._roots["train_network"]:
            changed.append("model.train_network")
        if any(key not in iterators and _prefetches_in_python(each) for key, each in list_iterators().items()):
            self._notes.setdefault("iterator", Reason.of("elastic_kept_iterator"))
        for change in self._poll(is_between_epochs):
            if code := self._find_excuse(change):
                self._notes.setdefault(change.label, Reason.of(code, what=change.label))
            elif self._is_read(change):
                changed.append(change.label)
            elif change.is_entry:  # it is an old key from now on
                self._scratch.add((id(change.owner), change.member))

    def take_notes(self) -> list[Reason]:
        """Return the warnings that have not been returned before."""
        notes = [note for label, note in self._notes.items() if label not in self._noted]
        self._noted.update(self._notes)
        return notes

    @property
    def protects_arrays(self) -> bool:
        """Whether a callback's write to an array can raise an error."""
        return bool(self._protected)

    def _poll(self, is_between_epochs: bool) -> list[Change]:
        """Return the changes since the last call."""
        keys = [*self._step_keys, *self._cells.poll()]
        reading = read_objects(self.graph, None if is_between_epochs else keys)
        changes = list(list_changes(self.graph, self._last, reading))
        self._last |= reading
        return changes

    def _note_cache(self, change: Change) -> None:
        """A successor also sees the keys that it has restored with the callbacks' state, which are plain names."""
        is_name = isinstance(change.member, str) and change.member.isidentifier()
        if change.is_entry and change.old is MISSING and not (is_name and self._is_record(change.owner)):
            self._caches.add(id(change.owner))

    def _note_reader(self, change: Change) -> None:
        """Warn if the callbacks name what the training has written, of which their rank has only its own part."""
        name = re.findall(r"\w+", change.member if isinstance(change.member, str) else change.key[0])[-1:]
        if self._own_names.intersection(name, self.names):
            label = change.label if isinstance(change.member, str) else change.key[0]
            self._notes.setdefault(label, Reason.of("elastic_partial_value", what=label))

    def _find_excuse(self, change: Change) -> str:
        """Return the code of a warning if the code shows a change to be harmless, which is no proof."""
        if (id(change.owner), change.member) in self._scratch:
            return ""
        if change.is_entry:
            return "elastic_unread_entry" if self._is_unread_entry(change) else ""
        if isinstance(change.owner, nn.Cell) and change.member is MISSING and not self._may_stop:
            hooks = [each for each in (*change.old, *change.new) if change.old.count(each) != change.new.count(each)]
            if hooks and all(is_observing_hook(each, self.names) for each in hooks):
                return "elastic_observing_hook"
        return ""

    def _is_unread_entry(self, change: Change) -> bool:
        """Return whether this is an existing entry of a dict from which the training reads only other keys by name."""
        key = change.member
        if change.old is MISSING or not isinstance(key, str) or key in self.names or key in self._strings:
            return False
        if id(change.owner) in self._caches or self._is_private_to_library(change.key[0]):
            return False
        if not self._is_named(change.key[0]):
            return True
        return self._is_record(change.owner) and not _iterates(self.graph, change.key[0].rpartition(".")[2])

    def _is_read(self, change: Change) -> bool:
        owner = change.owner
        if (id(owner), change.member) in self._scratch:
            return False
        if change.is_entry:
            is_evicted = change.new is MISSING and id(owner) in self._caches
            return self._reads_new_key(change) if change.old is MISSING else not is_evicted
        if change.member is MISSING or isinstance(owner, nn.Cell | Parameter | ds.Dataset):
            return True
        is_looked_up = change.member in self._strings and not self.names.isdisjoint(ATTRIBUTE_LOOKUPS)
        return change.member in self.names or is_looked_up or self._is_option(change)

    def _is_option(self, change: Change) -> bool:
        """Return whether this is an option that a library's object reads, as opposed to a value that it caches."""
        name = str(change.member)
        is_set = name in self._callback_names or not (
            name.startswith("_") or change.old is None or change.old is MISSING
        )
        return is_set and not isinstance(change.owner, type) and name in list_names_in_class(type(change.owner))

    def _reads_new_key(self, change: Change) -> bool:
        """A new key is harmless in a cache, and in a dict from which the training reads other keys by name."""
        key = change.member
        if id(change.owner) in self._caches:
            return key in self.names
        if self._is_private_to_library(change.key[0]):
            return False
        if key in self.names or key in self._strings:
            return True
        return not (isinstance(key, str) and self._is_record(change.owner)) and self._is_named(change.key[0])

    def _is_private_to_library(self, path: str) -> bool:
        """Return whether this is an attribute of a library's object, and none of the user's code names it."""
        parent, _, name = path.rpartition(".")
        module = sys.modules.get(type(self.graph.objects.get(parent)).__module__)
        is_library = "-packages/" in (getattr(module, "__file__", None) or "")
        return is_library and name.isidentifier() and name not in self.names and name not in self._callback_names

    def _is_record(self, entries: dict[Any, Any]) -> bool:
        return not self.names.isdisjoint(entries)

    def _is_named(self, path: str) -> bool:
        """Return whether the training's code may use this object. A cell may keep a config that only built it."""
        name = path.rpartition(".")[2]
        if not name.isidentifier() or name == "cell_contents" or name in self.names:
            return True
        return any(name in list_names_in_class(kind) for kind in set(map(type, self.graph.objects.values())))


def _prefetches_in_python(pipeline: Any) -> bool:
    """Return whether its threads may draw from the global generators, which the rank seeds for each sample."""
    while isinstance(pipeline, (*BATCHES, ds.engine.datasets.RepeatDataset)):
        if getattr(pipeline, "per_batch_map", None):
            return True
        pipeline = pipeline.children[0]
    return may_run_python(pipeline)


def _iterates(graph: ObjectGraph, name: str) -> bool:
    """Return whether the user's code applies `items`, `values`, a loop or `**` to something of this name."""
    codes = (item.__code__ for item in graph.objects.values() if isinstance(item, FunctionType))
    parts = (part for code in codes if is_project_file(code.co_filename) for part in nested_code(code))
    pairs = (pair for part in parts for pair in pairwise(dis.get_instructions(part)))
    uses = (use for load, use in pairs if load.argval == name or not name.isidentifier())
    return any(use.opname in ("GET_ITER", "DICT_MERGE") or use.argval in ("items", "values", "keys") for use in uses)


def _describe_training(item: Any) -> Node:
    if item is os.environ:
        return Node((attributes(os.environ),))
    if _is_large(item) and not _find_base(item).flags.writeable:  # a memory-mapped file
        return Node()
    if isinstance(item, Hashing):  # Muster's own, with many constants
        return Node((State(lambda: {"p": vars(item).get("p")}),), {"key": item.key})
    node = _describe_shared(item) or describe_bounded(item)
    if not isinstance(item, nn.Cell):
        return node
    namespace = vars(item)  # MindSpore creates a table of hooks at its first use
    hooks = State(lambda: [hook for name in HOOKS if (table := namespace.get(name)) for hook in table.values()])
    return Node((*node.states, hooks), node.links)


def describe_outline(item: Any) -> Node:
    """Return a node without the values of arrays, and without the content of long containers."""
    return Node() if _is_bulk(item) else _describe_shared(item) or describe_references(item)


def _describe_unused(item: Any) -> Node:
    return describe_references(item) if has_empty_slots(item) else describe_outline(item)


def has_empty_slots(item: Any) -> bool:
    """Return whether this is a list with `None` among a sample of its elements."""
    return isinstance(item, list) and any(each is None for each in item[:: len(item) // 16 + 1])


def _describe_shared(item: Any) -> Node | None:
    """Return the node of a value that a script shares with the workers of its pipeline, such as the epoch."""
    if isinstance(item, GradientHooks):  # shared with MindSpore's native code
        return Node((State(item.list_modifying),))
    if isinstance(item, threading.Event | synchronize.Event):
        return Node((State(lambda: {"is_set": item.is_set()}),))
    if isinstance(item, SHARED_ARRAYS):
        return Node((State(lambda: [*item] if len(item) <= BULK_LENGTH else []),))
    if isinstance(item, SHARED_NUMBERS):
        return Node((State(lambda: {"value": item.value}, partial(_write_value, item)),))
    return None


def _write_value(item: Any, members: dict[str, Any]) -> None:
    item.value = members["value"]


def _is_bulk(item: Any) -> bool:
    if isinstance(item, np.ndarray):
        return bool(item.size > BULK_LENGTH if item.dtype.hasobject else item.nbytes > BULK_BYTES)
    return isinstance(item, list | tuple | dict | set | frozenset | deque) and len(item) > BULK_LENGTH


def _is_large(item: Any) -> bool:
    return isinstance(item, np.ndarray) and item.nbytes > PROTECTED_BYTES


def _is_setting(owner: Any, value: Any) -> bool:
    """Return whether this is a string with which the training may look something up. A dict's own keys are not."""
    return isinstance(value, str) and not (isinstance(owner, dict) and value in owner)


def _find_reached(callbacks: list[Any], training: ObjectGraph) -> tuple[list[Any], set[str], set[str]]:
    """Return the objects that callbacks can reach, the names in their code, and those outside the training's code.

    They enter a pipeline or its source only by naming one of its members.
    """
    pipelines = [item for item in training.objects.values() if isinstance(item, ds.Dataset)]
    sources = [item.source for item in pipelines if hasattr(getattr(item, "source", None), "__dict__")]
    closed = set(map(id, pipelines + sources))

    def traverse() -> ObjectGraph:
        return ObjectGraph({"": callbacks}, lambda item: Node() if id(item) in closed else describe_references(item))

    graph = traverse()
    names = list_names_in_code(graph).union(*(list_names_in_class(type(item)) for item in callbacks))
    own_names = list_names_in_code(graph, training.paths)
    if names & DATASET_INPUTS:
        return [*graph.objects.values(), *training.objects.values()], names, own_names
    named = [item for item in training.objects.values() if isinstance(item, Tensor)] if names & CONTEXT_CELLS else []
    if opened := {id(item) for item in sources if any(name in names for name in dir(item) if name[:2] != "__")}:
        closed -= opened
        graph = traverse()
    return [*graph.objects.values(), *named], names, own_names


def _select_step_keys(graph: ObjectGraph, outline: ObjectGraph, reached: list[Any]) -> list[Key]:
    """Return what to compare at every step besides cells and parameters: what is small, or what a callback reaches."""
    ids = set(map(id, reached))
    bases = {id(_find_base(item)) for item in reached if isinstance(item, np.ndarray)}

    def is_selected(key: Key) -> bool:
        item = graph.objects[key[0]]
        tracked = graph.tracked[key]
        if _is_large(item) or isinstance(item, nn.Cell | Parameter):
            return False
        if id(item) in ids or (isinstance(item, np.ndarray) and id(_find_base(item)) in bases):
            return True
        is_pickled = tracked.state.write is None and isinstance(tracked.baseline, bytes)  # of unknown size
        return tracked.owner in outline.paths and not (is_pickled or _is_bulk(item) or isinstance(item, Tensor))

    return list(filter(is_selected, graph.tracked))


def _find_base(array: Array) -> Array:
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array


def _list_protected(training: Collection[Any], reached: list[Any]) -> list[Array]:
    """Return the training's large arrays, and the callbacks' views of them. A view follows its base."""
    large = [*filter(_is_large, training)]
    arrays = (item for item in reached if isinstance(item, np.ndarray))
    views = [item for item in arrays if any(np.may_share_memory(item, each) for each in large)]
    return list({id(item): item for item in (*map(_find_base, large), *large, *views)}.values())


@contextmanager
def protecting_arrays(arrays: list[Array]) -> Iterator[None]:
    """Make arrays read-only within the context. A base must precede its views."""
    writable = [array for array in arrays if array.flags.writeable and _find_base(array).flags.writeable]
    for array in writable:
        array.flags.writeable = False
    try:
        yield
    finally:
        for array in writable:
            array.flags.writeable = True


def is_protected_write(error: BaseException) -> bool:
    """Return whether an error reports a write to a read-only array. NumPy has no exception type for it."""
    return "read-only" in str(error)
