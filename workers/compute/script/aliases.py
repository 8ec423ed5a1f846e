"""Snapshots of the arrays and tensors that share a parameter's memory, such as `weight.asnumpy()` on CPUs.

Such an alias changes with every step, so a restored copy of its values would not behave like it.

It is saved as a reference. Rerunning the script instead would cost the progress of one that only logs
`learning_rate.asnumpy()`.
"""

import bisect
import operator
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, ops

from workers.compute.device.interface import get_target
from workers.compute.device.restoring import is_view, locate_values, tie_parameter
from workers.compute.script.cells import to_array
from workers.compute.script.objects import describe, mark_in_place
from workers.snapshot.graph import Delta, ObjectGraph, Reducer, write_changes


@dataclass(frozen=True, slots=True)
class _Memory:
    """Unpickles as the parameter with this path."""

    path: str


@dataclass(frozen=True, slots=True)
class _Call:
    """Unpickles as the result of a call."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


class CallObjects(ObjectGraph):
    """The objects of a training call. `checkpointed`: ids of the parameters whose values the checkpoint holds."""

    def __init__(self, roots: Mapping[str, Any], checkpointed: Collection[int]) -> None:
        super().__init__(roots, partial(describe, checkpointed=checkpointed))
        self._parameters = {path: item for path, item in self.objects.items() if id(item) in checkpointed}
        self._starts: list[tuple[int, str]] = []
        """The parameters' addresses and paths, in ascending order."""
        self._has_parameters = False
        """Whether the checkpoint's parameters have been restored. That may give them new memory."""
        self._has_aliases = False

    def _index_parameters(self) -> None:
        parameters = self._parameters.items() if get_target() == "CPU" else ()
        self._starts = sorted((locate_values(item), path) for path, item in parameters if not is_view(item))

    def _find_owner(self, item: object) -> tuple[str, int]:
        """Return the path of the parameter whose memory holds an object's values, or "", and their offset in bytes."""
        address = locate_values(item)
        index = bisect.bisect_right(self._starts, address, key=operator.itemgetter(0))
        start, path = self._starts[index - 1] if index else (0, "")
        return (path, address - start) if start and address < start + self._parameters[path].nbytes else ("", 0)

    def capture_with_aliases(self, exclude: Collection[Any], reducer: Reducer) -> Delta:
        """Like `capture`, but save an alias of a parameter as a reference to it."""
        self._index_parameters()

        def reduce(item: Any) -> Any:
            by_value = reducer(item)
            path, offset = self._find_owner(item)
            return (path and self._reduce_alias(item, path, offset)) or by_value

        return self.capture(exclude, reduce)

    def _reduce_alias(self, item: Any, path: str, offset: int) -> Any:
        memory = _Memory(path)
        owner = self._parameters[path]
        if type(item) is np.ndarray:
            buffer = _Call(operator.methodcaller("asnumpy"), (memory,))
            return np.ndarray, (item.shape, item.dtype, buffer, offset, item.strides)
        if not isinstance(item, Tensor) or item.dtype != owner.dtype:
            return None
        source: object = memory
        if is_view(item) or item.shape != owner.shape:
            layout = item.shape, tuple(item.stride()), offset // item.itemsize
            source = _Call(ops.auto_generate.as_strided, (memory, *layout))
        empty = _Call(Tensor, (_Call(np.zeros, (item.shape, "float32")), item.dtype))
        if isinstance(item, Parameter):
            empty = _Call(Parameter, (empty, item.name, item.requires_grad))
        return operator.methodcaller("assign_value", source), (empty,)

    def _refer(self, item: Any) -> Any:
        if isinstance(item, _Memory):
            return {"parameter": item.path, "shape": self._parameters[item.path].shape}
        return super()._refer(item)

    def _resolve(self, key: Any) -> Any:
        if not (isinstance(key, dict) and "parameter" in key):
            return super()._resolve(key)
        self._has_aliases = True
        parameter = self._parameters[key["parameter"]]
        if parameter.shape != key["shape"]:
            raise KeyError(key["parameter"])
        # Reading a parameter that is not initialized would draw random numbers, even if the script is then rerun.
        return parameter if self._has_parameters else Tensor(np.zeros(parameter.shape, np.float32), parameter.dtype)

    def prepare_with_aliases(self, data: bytes, *, with_pinned: bool) -> Callable[[], None]:
        """Like `prepare`, for a function that is called after the checkpoint's parameters have been restored."""
        apply = self.prepare(data, with_pinned=with_pinned)
        if not self._has_aliases:
            return apply

        def load_and_apply() -> None:
            self._has_parameters = True
            changes = self.load_changes(data, with_pinned=with_pinned)
            write_changes(changes)
            self._index_parameters()
            for tracked, change in changes:
                self._tie_tensor(self.objects[self.paths[tracked.owner]], change)

        return load_and_apply

    def _tie_tensor(self, item: object, values: object) -> None:
        """Make a tensor of the baseline share a parameter's memory again, as after `item.set_data(parameter)`."""
        owner = self._parameters.get(self._find_owner(values)[0])
        if owner is None or not isinstance(item, Tensor) or not isinstance(values, np.ndarray):
            return
        is_whole = (item.shape, item.dtype) == (owner.shape, owner.dtype) and values.flags.c_contiguous
        if is_whole and locate_values(item) != locate_values(owner):
            tie_parameter(item, owner)

    def prepare_unmarked(self, data: bytes, bound: Collection[int], *, with_pinned: bool) -> Callable[[], None]:
        """Like `prepare_with_aliases`, for release 0.6.0 or earlier, which did not mark tensors that kept their memory.

        An alias has kept it if it equals the restored parameter. Another tensor is assumed to if its id is in `bound`,
        because the `@jit` graph that uses it would ignore new memory.
        """
        changes = self.load_changes(data, with_pinned=with_pinned)

        def is_unmoved(item: object, values: object) -> bool:
            if not (isinstance(item, Tensor) and isinstance(values, np.ndarray)):
                return False
            return to_array(item).tobytes() == values.tobytes() if self._find_owner(item)[0] else id(item) in bound

        def apply() -> None:
            self._index_parameters()
            for index, (tracked, change) in enumerate(changes):
                if is_unmoved(self.objects[self.paths[tracked.owner]], change):
                    changes[index] = tracked, mark_in_place(change)
            write_changes(changes)

        return apply
