"""A script's dataset iterators. A fast-forward reads only those that matter, and takes zeros from the others.

An iterator matters if it is open at the checkpoint, if Python sees its values, or if reading it has changed a Python
object. The last one of each dataset is read too: its digests show whether skipping the others has changed the data.
"""

import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from threading import get_ident
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset as ds

from workers.common.messages.compact import compact
from workers.compute.internals.interception import intercept_iterators, leave_unstarted
from workers.compute.script.fast_forward.generators import States, read_generators, select_changed, write_generators
from workers.compute.script.fast_forward.heap import Heap, digest_array, list_differences, walk
from workers.compute.script.fast_forward.tape import Tape
from workers.compute.script.objects import DATASET_PARTS, GLOBAL_RNGS

UNSEEDED = 5489
"""The default of `ds.config.get_seed`, with which a pipeline takes its seeds from the system."""
SAMPLED_ELEMENTS = 256
WRAPPED_PARTS = "transforms", "transform", "source", "sampler", "child_sampler"
"""The attributes in which MindSpore's wrappers hold the script's objects."""


@dataclass(slots=True)
class _Pass:
    """One iterator."""

    number: int
    iterator: weakref.ref[Any]
    stages: list[Any]
    """The pipeline's Python functions and objects."""
    is_seeded: bool
    is_skipped: bool = False
    is_running: bool = True
    """False between the end of an epoch and the next batch."""
    epochs: int = -1
    """The number of epochs that have not ended. Negative if there is no limit."""
    batches: int = 0
    last_batch: Any = None
    """Only if it has NumPy arrays."""
    baseline: Heap | None = None
    shared: frozenset[str] = frozenset()
    """The global generators that the pipeline has used for its first batch."""


@dataclass(frozen=True, slots=True)
class DataState:
    """What a checkpoint says about the iterators, by their numbers."""

    read: frozenset[int] = frozenset()
    changing: frozenset[int] = frozenset()
    """Those that have changed a Python object."""
    last_batches: dict[int, tuple[int, Any]] = field(default_factory=dict)
    """The position and the batch that the script holds, which an unseeded pipeline does not give again."""


class Batches:
    """Logs a digest and the form of each batch. `saved`: the state of the checkpoint to fast-forward to."""

    def __init__(self, tape: Tape, saved: DataState) -> None:
        self._tape = tape
        self._saved = saved
        self._count = 0
        self._passes: dict[int, _Pass] = {}
        """By the iterator's id."""
        self._latest = weakref.WeakKeyDictionary[ds.Dataset, int]()
        self._needed: set[int] = set()
        self._changing = set(saved.changing)
        self._changed_objects: set[int] = set()
        self._arrays: dict[int, tuple[ms.Tensor, Any]] | None = None
        """While a batch is being read, its tensors and their values, by id."""

    def install(self, undo: ExitStack) -> None:
        """Intercept the iterators until `undo` is closed."""
        intercept_iterators(undo, self._start, self._advance, self._note_array)
        undo.callback(self._passes.clear)

    def list_shared(self) -> frozenset[str]:
        """Return the global generators from which a running pipeline draws."""
        return frozenset(name for each in self._list_running() for name in each.shared)

    def list_exposed(self) -> tuple[str, ...]:
        """Return the global generators from which a running pipeline could draw. Reading it again rebuilds them."""
        return tuple(GLOBAL_RNGS) if any(each.stages for each in self._list_running()) else ()

    def write_generators(self, states: States) -> None:
        """Set the global generators, except those from which a pipeline already draws for its next epoch."""
        reading = (each for each in self._passes.values() if each.epochs and not each.is_skipped)
        shared = {name for each in reading if each.iterator() is not None for name in each.shared}
        write_generators({name: state for name, state in states.items() if name not in shared})

    def list_unchecked(self) -> set[int]:
        """Return the ids of the tensors in the sources of running pipelines whose batches have no comparable digest."""
        sources = (each.stages for each in self._list_running() if not each.is_seeded)
        heaps = (walk(enumerate(stages), follows_globals=True) for stages in sources)
        # A trainer holds many tensors that its pipeline does not read.
        return {id(item) for heap in heaps if not heap.cells for item in heap.tensors.values()}

    def _list_running(self) -> Iterator[_Pass]:
        return (each for each in self._passes.values() if each.is_running and each.iterator() is not None)

    def capture(self) -> tuple[DataState, frozenset[int]]:
        """Return the state, and the ids of the objects that pipelines change, which prefetching makes unsteady."""
        self._forget_deleted()
        for each in self._list_running():
            self._detect_changes(each)
        passes = self._passes.values()
        read = {*self._needed, *self._changing, *self._latest.values(), *(each.number for each in passes)}
        held = {each.number: (each.batches, each.last_batch) for each in passes if each.last_batch is not None}
        return DataState(frozenset(read), frozenset(self._changing), held), frozenset(self._changed_objects)

    def begin_training(self) -> None:
        """Stop reading the iterators that a fast-forward has needed only to start with real values."""
        for each in self._passes.values():
            iterator = each.iterator()
            if self._tape.is_playing and iterator is not None and each.number not in self._saved.read:
                each.is_skipped = True
                iterator.stop()

    def _start(self, start: Callable[..., None], iterator: Any, data: ds.Dataset, /, *args: Any, **kwargs: Any) -> None:
        tape = self._tape
        if not tape.is_listening:
            start(iterator, data, *args, **kwargs)
            return
        site = tape.locate("iterator", sys._getframe())
        self._count += 1
        nodes = _list_nodes(data)
        current = _Pass(self._count, weakref.ref(iterator), _list_stages(nodes), ds.config.get_seed() != UNSEEDED)
        current.epochs = args[0] if args else kwargs.get("num_epochs", -1)
        with tape.muted():
            self._forget_deleted()
            if tape.is_playing:
                self.write_generators(tape.take(site)[1])
                current.is_skipped = tape.is_training and current.number not in self._saved.read
            else:
                tape.append((site, read_generators(self.list_exposed()) if current.stages else {}))
            if current.is_skipped:
                leave_unstarted(iterator, data)
            else:
                if current.stages:
                    current.baseline = self._walk_stages(current.stages)
                start(iterator, data, *args, **kwargs)
        self._passes[id(iterator)] = current
        self._latest[nodes[-1]] = current.number
        if any(node.is_sync() or vars(node).get("callbacks") for node in nodes):
            self._needed.add(current.number)

    def _forget_deleted(self) -> None:
        for key, each in list(self._passes.items()):
            if each.iterator() is None:
                del self._passes[key]
                if each.is_running:
                    self._detect_changes(each)

    def _detect_changes(self, current: _Pass) -> None:
        if current.baseline is None or current.is_skipped:
            return
        before = current.baseline
        after = self._walk_stages(current.stages)
        if paths := list_differences(before.values, after.values):
            self._changing.add(current.number)
            self._changed_objects.update(after.owners.get(path) or before.owners.get(path, 0) for path in paths)

    def _walk_stages(self, stages: list[Any]) -> Heap:
        """Return only the values: a kept tensor would outlive the script's variable, and then could not be restored."""
        heap = Heap()
        with self._tape.inspecting():
            heap = walk(enumerate(stages), follows_globals=True)
        return Heap(values=heap.values, owners=heap.owners)

    def _advance(self, advance: Callable[[Any], Any], iterator: Any) -> Any:
        tape = self._tape
        current = self._passes.get(id(iterator))
        if current is None or current.iterator() is not iterator:
            return advance(iterator)
        if not tape.is_listening:
            self._needed.add(current.number)
            tape.has_effect |= get_ident() == tape.thread
            return advance(iterator)
        with tape.muted():
            # The first request launches the pipeline, so any draw since the iterator's creation is the script's.
            generators = read_generators() if current.baseline is not None and not current.batches else {}
            batch, digest = (None, None) if current.is_skipped else self._read_batch(advance, iterator)
            if generators:
                current.shared = frozenset(select_changed(generators).keys() & GLOBAL_RNGS.keys())
            current.batches += 1
            current.is_running = batch is not None
            batch = (self._play if tape.is_playing else self._record)(current, batch, digest)
            if batch is None:
                current.epochs -= bool(current.epochs)
                self._detect_changes(current)
                raise StopIteration
        return batch

    def _read_batch(self, advance: Callable[[Any], Any], iterator: Any) -> tuple[Any, int | None]:
        """Return the next batch and its digest, or None for both at the end of an epoch."""
        self._arrays = {}
        try:
            batch = advance(iterator)
            return batch, _digest_batch(batch, self._arrays)
        except StopIteration:
            return None, None
        finally:
            self._arrays = None

    def _note_array(self, tensor: ms.Tensor, array: Any) -> None:
        if get_ident() == self._tape.thread and self._arrays is not None:
            self._arrays[id(tensor)] = tensor, array

    def _record(self, current: _Pass, batch: Any, digest: int | None) -> Any:
        tape = self._tape
        if batch is None:
            tape.append(("batch", None, None, read_generators(self.list_exposed()) if current.stages else {}))
            return None
        form = tape.describe(batch)
        if form is None:
            self._needed.add(current.number)
            current.last_batch = None if current.is_seeded else batch
        if not current.is_seeded and not tape.randomness:
            tape.randomness = compact("heard_resume_unseeded_dataset")
        tape.append(("batch", form, digest, None))
        return batch

    def _play(self, current: _Pass, batch: Any, found: int | None) -> Any:
        _, form, digest, generators = self._tape.take("batch")
        current.is_running = digest is not None
        if current.is_skipped:
            self.write_generators(generators or {})
            return self._tape.make_zeros(form) if current.is_running else None
        if form is None and current.is_running:  # the next restart must read it too
            self._needed.add(current.number)
        if digest == found:
            return batch
        if current.is_seeded or (batch is None) != (digest is None):
            self._tape.distrust(compact("heard_resume_other_batch"))
        position, held = self._saved.last_batches.get(current.number, (0, None))
        return held if position == current.batches else batch


def _list_nodes(data: ds.Dataset) -> list[ds.Dataset]:
    """Return a pipeline's operations, with a source last."""
    nodes = [data]
    for node in nodes:
        nodes += node.children
    return nodes


def _list_stages(nodes: list[ds.Dataset]) -> list[Any]:
    """Return the objects through which a pipeline runs Python code, other than MindSpore's."""
    parts = [vars(node).get(name) for node in nodes for name in DATASET_PARTS if name != "children"]
    stages = []
    for part in parts:
        if isinstance(part, list | tuple) and part and (callable(part[0]) or isinstance(part[0], str)):
            parts += part if callable(part[0]) else ()
        elif str(type(part).__module__).startswith("mindspore."):
            parts += [vars(part).get(name) for name in WRAPPED_PARTS]
        elif not isinstance(part, str | int | None):
            stages.append(part)
    return stages


def _digest_batch(item: Any, arrays: Mapping[int, tuple[ms.Tensor, Any]]) -> int:
    if isinstance(item, dict | list | tuple):
        parts = item.values() if isinstance(item, dict) else item
        return hash(tuple(_digest_batch(part, arrays) for part in parts)) & 0xFFFFFFFF
    if isinstance(item, ms.Tensor):  # `asnumpy` waits for all queued operators, even for a tensor in host memory
        item = arrays[id(item)][1] if id(item) in arrays else item.asnumpy()
    return digest_array(item, SAMPLED_ELEMENTS) if isinstance(item, np.ndarray) else 0
