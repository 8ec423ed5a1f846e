"""The Python objects of an elastic script: those that its callbacks must not change, and a snapshot of their own."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn
from mindspore import dataset as ds

from workers.compute.device.arrays import copy_tensor
from workers.compute.device.restoring import locate_tensor
from workers.compute.device.runtime import is_graph_mode
from workers.compute.elastic.callbacks import CallbackLoop
from workers.compute.internals import training_loop
from workers.compute.rng.substitution import REPLACED
from workers.compute.script.objects import describe, is_marked_in_place, reduce
from workers.compute.script.state import list_names_in_code
from workers.snapshot.graph import ObjectGraph, Tracked
from workers.snapshot.nodes import MAX_INSPECTED_BYTES, Node
from workers.snapshot.streams import list_streams

MAX_ARRAY_BYTES = 16 << 20
"""A larger array of the training is taken for a dataset, and is not read. Callbacks may keep larger ones."""


def _describe(item: Any, unread: Collection[int] | None = None, limit: int = MAX_ARRAY_BYTES) -> Node:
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
        self.graph = ObjectGraph(roots, _describe)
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


class CallbackObjects(ObjectGraph):
    """What the callbacks can reach after `on_train_begin`. Paths in `folder` move with the working directory."""

    def __init__(self, loop: CallbackLoop, training: TrainingObjects, folder: Path) -> None:
        self._folder = str(folder)
        objects = training.graph.objects.values()
        self._excluded = {id(item) for item in objects if isinstance(item, nn.Cell | Tensor | ds.Dataset)}
        self._parameters = [item for item in objects if isinstance(item, Parameter)]
        roots = {f"{type(item).__name__}[{index}]": item for index, item in enumerate(loop.items)}
        roots |= {
            "run_context": loop.context,
            "model": loop.call.model,
            "validation": loop.call.arguments["valid_infos"],
        }
        super().__init__(roots, partial(_describe, unread=self._excluded, limit=MAX_INSPECTED_BYTES))
        self._opaque = [path for path in self._opaque if id(self.objects[path]) not in training.graph.paths]

    def flush(self) -> None:
        """Complete the writes to files."""
        training_loop.wait_for_saves()
        for stream in list_streams(self.objects.values()):
            with suppress(ValueError):  # closed
                stream.flush()

    def take_snapshot(self) -> tuple[bytes, tuple[str, ...]]:
        """Return the changes since the baseline, and the paths of those that cannot be saved."""
        delta = self.capture(self._excluded, reduce)
        return delta.data, delta.unrestorable

    def list_changes(self, data: bytes) -> list[tuple[Tracked, Any]]:
        """Deserialize a delta, without writes to aliases of the parameters, which may be at a later step."""
        spans = np.array([(locate_tensor(item), item.nbytes) for item in self._parameters], np.uint64).reshape(-1, 2)

        def writes_parameter(tracked: Tracked, change: Any) -> bool:
            item = self.objects[self.paths[tracked.owner]]
            is_array = isinstance(item, np.ndarray)
            if not (is_array or (isinstance(item, Tensor) and is_marked_in_place(change))):
                return False
            address = np.uint64(item.ctypes.data if is_array else locate_tensor(item))
            return bool(((spans[:, 0] <= address) & (address < spans.sum(1))).any())

        return [change for change in super().list_changes(data) if not writes_parameter(*change)]

    def _refer(self, item: Any) -> Any:
        key = super()._refer(item)
        if key is None and isinstance(item, str | Path) and self._folder in str(item):
            return {"parts": str(item).split(self._folder), "is_path": isinstance(item, Path)}
        return key

    def _resolve(self, key: Any) -> Any:
        if not isinstance(key, dict):
            return super()._resolve(key)
        text = self._folder.join(key["parts"])
        return Path(text) if key["is_path"] else text


def keep_memory(parameters: Mapping[str, Parameter]) -> None:
    """Make `set_data` and `load_param_into_net` write into these parameters' memory, which the rank's graphs use."""
    kept = set(map(id, parameters.values()))
    replace_memory = Tensor.assign_value

    def assign_value(tensor: Tensor, value: Tensor) -> Tensor:
        if id(tensor) not in kept or tensor.shape != value.shape:
            return replace_memory(tensor, value)
        copy_tensor(tensor, value.astype(tensor.dtype))
        return tensor

    Tensor.assign_value = assign_value
