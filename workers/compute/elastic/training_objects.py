"""The Python objects that the training of an elastic script reads, which its callbacks must not change."""

from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn
from mindspore import dataset as ds

from workers.compute.device.runtime import is_graph_mode
from workers.compute.elastic.callbacks import CallbackLoop
from workers.compute.internals import training_loop
from workers.compute.rng.substitution import REPLACED
from workers.compute.script.objects import describe
from workers.compute.script.state import list_names_in_code
from workers.snapshot.graph import ObjectGraph
from workers.snapshot.nodes import Node

MAX_ARRAY_BYTES = 16 << 20
"""A larger array of the training is taken for a dataset, and is not read. Callbacks may keep larger ones."""


def describe_bounded(item: Any, unread: Collection[int] | None = None, limit: int = MAX_ARRAY_BYTES) -> Node:
    """Return the node of an object, without the values of the parameters in `unread`, or else of all."""
    if isinstance(item, np.ndarray | Tensor) and item.nbytes > limit and not isinstance(item, Parameter):
        return Node()
    is_unread = isinstance(item, Parameter) and (unread is None or id(item) in unread)
    return describe(item, {id(item)} if is_unread else ())


class TrainingObjects:
    """What the training cell and the dataset can read. A change would reach only the rank that runs the callbacks."""

    def __init__(self, loop: CallbackLoop) -> None:
        cell = training_loop.get_train_network(loop.call.model)
        roots = {"network": cell, "dataset": loop.call.arguments["train_dataset"], "dropout": (*REPLACED.values(),)}
        self.graph = ObjectGraph(roots, describe_bounded)
        self._names = list_names_in_code(self.graph)
        self._sizes = {path: len(item) for path, item in self.graph.objects.items() if isinstance(item, dict)}
        self._accepted: set[str] = set()
        self._cells = [(path, item) for path, item in self.graph.objects.items() if isinstance(item, nn.Cell)]
        self._modes = [(item.training, item.phase) for _, item in self._cells]

    def accept_changes(self) -> None:
        """Ignore what has changed so far, such as an attribute that each forward pass sets."""
        self._accepted.update(self._list_changes())

    def find_change(self) -> str:
        """Name something that has changed, or return ""."""
        return next((name for name in self._list_changes() if name not in self._accepted), "")

    def restore_modes(self) -> str:
        """Undo `set_train`, which a compiled graph ignores. Name a cell whose mode would matter, or return ""."""
        changed = ""
        for (path, cell), (is_training, phase) in zip(self._cells, self._modes, strict=True):
            if cell.training != is_training:
                cell.add_flags(training=is_training)
                changed = changed or path
            if cell.phase != phase:
                cell.phase = phase
        return "" if is_graph_mode() else changed

    def _list_changes(self) -> Iterator[str]:
        for path, change in self.graph.find_changes():
            item = self.graph.objects[path]
            if isinstance(change, dict):
                is_read = isinstance(item, nn.Cell | Parameter | ds.Dataset)
                yield from (f"{path}.{name}" for name in change if is_read or name in self._names)
            elif not (isinstance(item, dict) and len(item) > self._sizes[path]):  # a cache grows
                yield path
