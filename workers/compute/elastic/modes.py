"""The training modes that an elastic script's callbacks leave behind, and whether plain MindSpore would use them.

PyNative mode reads a cell's mode in every step. Graph mode reads it when it compiles: in the first step, for a batch
of a new shape, and after `set_train` on the training cell itself, whose phase is part of the key of its graphs.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cached_property

from mindspore import nn

from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.elastic.callbacks import CallbackLoop
from workers.compute.elastic.mode_readers import reads_mode
from workers.compute.elastic.training_objects import TrainingObjects
from workers.compute.internals import training_loop

MODE_ATTRIBUTES = frozenset({"training", "phase"})
Shapes = tuple[tuple[int, ...], ...]


class TrainingModes:
    """Gives the callbacks the modes that they have left, and the training its own."""

    def __init__(self, loop: CallbackLoop, training: TrainingObjects) -> None:
        self._loop = loop
        self._names = training.names
        self._top = training_loop.get_train_network(loop.call.model)
        self._cells = {path: item for path, item in training.graph.objects.items() if isinstance(item, nn.Cell)}
        self._own = {path: (cell.training, cell.phase) for path, cell in self._cells.items()}
        self._is_graph_mode = is_graph_mode()
        self._compiled: set[Shapes] | None = None
        """The shapes that had been trained on before a callback left a mode that matters."""

    @contextmanager
    def lending(self) -> Iterator[None]:
        """Let callbacks run within the context."""
        memory = self._loop.memory
        for path, *mode in memory.modes:
            self._set_mode(path, *mode)
        _switch_execution(memory.is_graph_mode)
        yield
        memory.is_graph_mode = is_graph_mode()
        _switch_execution(self._is_graph_mode)
        modes = ((path, cell.training, cell.phase) for path, cell in self._cells.items())
        memory.modes = tuple(each for each in modes if each[1:] != self._own[each[0]])
        for path, *_ in memory.modes:
            self._set_mode(path, *self._own[path])

    def find_effective(self, step: int, shapes: Collection[Shapes], *, is_first: bool, is_last: bool) -> str:
        """Name a cell that plain MindSpore would run in another mode, or return "". `shapes` have been trained on."""
        left = self._loop.memory.modes
        name = next((each[0] for each in left if self._matters(*each[:2])), "")
        if not name:
            self._compiled = None
            return ""
        if self._compiled is None:
            self._compiled = {*shapes, *self._end_shapes}
        if is_graph_mode() and not self._compiled.issuperset(shapes):
            return name
        has_new_phase = any(
            self._cells.get(path) is self._top and phase != self._own[path][1] for path, _, phase in left
        )
        awaits_short_batch = step < self._loop.pass_steps and len(self._end_shapes) > 1
        compiles = is_first or has_new_phase or awaits_short_batch
        stays_compiled = self._is_graph_mode and self._loop.memory.is_graph_mode
        return name if not is_last and (compiles or not stays_compiled) else ""

    @cached_property
    def _end_shapes(self) -> set[Shapes]:
        """The shapes of the dataset's first and last batch. A rank that has joined may not have read both."""
        batches = map(self._loop.read_batch, (0, self._loop.pass_steps - 1))
        return {tuple(tuple(column.shape) for column in batch) for batch in batches}

    def _matters(self, path: str, is_training: bool) -> bool:
        if path not in self._cells or is_training == self._own[path][0]:
            return False
        cell = self._cells[path]
        return reads_mode(cell, is_named=not MODE_ATTRIBUTES.isdisjoint(self._names))

    def _set_mode(self, path: str, is_training: bool, phase: str) -> None:
        if (cell := self._cells.get(path)) is not None:
            cell.add_flags(training=is_training)
            cell.phase = phase


def _switch_execution(is_graph: bool) -> None:
    """An evaluation may call `set_context(mode=...)`, but all ranks must compute their steps alike."""
    if is_graph != is_graph_mode():
        set_graph_mode(is_graph)
