"""The Python objects of an elastic script's callbacks, and their snapshots."""

import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn
from mindspore import dataset as ds
from mindspore.train import SummaryCollector

from workers.compute.device.arrays import copy_tensor
from workers.compute.device.restoring import locate_tensor
from workers.compute.elastic.callbacks import CallbackLoop
from workers.compute.elastic.open_files import reduce_csv_writer, reduce_stream
from workers.compute.elastic.training_objects import TrainingObjects, describe_bounded
from workers.compute.elastic.workspace import Workspace
from workers.compute.internals.summaries import COLLECTOR_STATE
from workers.compute.script.objects import is_marked_in_place, reduce
from workers.snapshot.graph import ObjectGraph, Tracked
from workers.snapshot.nodes import MAX_INSPECTED_BYTES, Node, attributes


class CallbackObjects(ObjectGraph):
    """What the callbacks can reach after `on_train_begin`. Paths in the workspace move with it."""

    def __init__(self, loop: CallbackLoop, training: TrainingObjects, workspace: Workspace) -> None:
        self._folders = str(workspace.folder), str(workspace.top)
        objects = training.graph.objects.values()
        self._excluded = {id(item) for item in objects if isinstance(item, nn.Cell | Tensor | ds.Dataset)}
        self._parameters = [item for item in objects if isinstance(item, Parameter)]
        roots = {f"{type(item).__name__}[{index}]": item for index, item in enumerate(loop.items)}
        roots |= {
            "run_context": loop.context,
            "model": loop.call.model,
            "validation": loop.call.arguments["valid_infos"],
        }
        super().__init__(roots, self._describe)
        self._opaque = [path for path in self._opaque if id(self.objects[path]) not in training.graph.paths]

    def _describe(self, item: Any) -> Node:
        if type(item) is SummaryCollector:
            return Node((attributes(vars(item), COLLECTOR_STATE.__contains__),))
        return describe_bounded(item, unread=self._excluded, limit=MAX_INSPECTED_BYTES)

    def take_snapshot(self) -> tuple[bytes, tuple[str, ...]]:
        """Return the changes since the baseline, and the paths of those that cannot be saved."""
        delta = self.capture(self._excluded, _reduce)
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
        if key is None and isinstance(item, str | Path) and self._folders[-1] in str(item):
            level = 0 if self._folders[0] in str(item) else 1
            return {"parts": str(item).split(self._folders[level]), "is_path": isinstance(item, Path), "level": level}
        return key

    def _resolve(self, key: Any) -> Any:
        if not isinstance(key, dict):
            return super()._resolve(key)
        text = self._folders[key.get("level", 0)].join(key["parts"])
        return Path(text) if key["is_path"] else text


def _reduce(item: Any) -> Any:
    if (type(item).__module__, type(item).__name__) == ("_csv", "writer"):
        return reduce_csv_writer(item)
    return reduce_stream(item) if isinstance(item, io.IOBase) else reduce(item)


def keep_memory(parameters: Mapping[str, Parameter]) -> set[int]:
    """Make `set_data` and `load_param_into_net` write into these parameters' memory, which the rank's graphs use.

    Return the set of their ids, to which others can be added.
    """
    kept = set(map(id, parameters.values()))
    replace_memory = Tensor.assign_value

    def assign_value(tensor: Tensor, value: Tensor) -> Tensor:
        if id(tensor) not in kept or tensor.shape != value.shape:
            return replace_memory(tensor, value)
        copy_tensor(tensor, value.astype(tensor.dtype))
        return tensor

    Tensor.assign_value = assign_value
    return kept
