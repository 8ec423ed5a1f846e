"""Structural signatures of cells, which decide whether two blocks can share a compiled graph.

Cells with equal signatures compute the same function of their parameters. A signature covers every attribute, including
constants such as a layer index. Unknown objects compare by identity.
"""

from collections.abc import Hashable, Iterable, Sequence
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import xxhash
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.blocks.trees import PLAIN
from workers.compute.cells.half_storage import has_half_storage
from workers.compute.cells.parameters import needs_gradient
from workers.compute.internals.cells import CONTENTS, HOOKS
from workers.compute.rng.dropout import Hashing
from workers.program import Context

BOOKKEEPING = frozenset(vars(nn.Cell())) - {*CONTENTS, *HOOKS, "training", "mixed_precision_type", "has_bprop"}
"""The attributes of every cell that do not affect what it computes."""


class Signature:
    """Describes values, with the cell's own `parameters` identified by position instead of identity."""

    def __init__(self, parameters: Sequence[Parameter]) -> None:
        self._positions = {id(item): position for position, item in enumerate(parameters)}
        self._visited: dict[int, int] = {}

    def describe(self, value: Any) -> Hashable:
        """Return a hashable description."""
        if isinstance(value, (*PLAIN, np.generic)):
            return type(value), repr(value)
        if isinstance(value, Parameter):
            position = self._positions.get(id(value), id(value))
            return position, value.shape, value.dtype, needs_gradient(value), has_half_storage(value)
        if isinstance(value, Tensor | np.ndarray):
            array = value if isinstance(value, np.ndarray) else value.asnumpy()
            return type(value), array.shape, array.dtype, xxhash.xxh3_128_digest(array.tobytes())
        if isinstance(value, tuple | list | dict):
            items = value.items() if isinstance(value, dict) else enumerate(value)
            return type(value), *((key, self.describe(item)) for key, item in items)
        if id(value) in self._visited:
            return "visited", self._visited[id(value)]
        self._visited[id(value)] = len(self._visited)
        return type(value), self.describe(_get_contents(value))


def _get_contents(value: Any) -> Any:
    match value:
        case nn.Cell():  # a generator's layer id only enters its key, which is a parameter
            ignored = "layer" if isinstance(value, Hashing) else None
            own = {key: item for key, item in _list_attributes(value) if key != ignored}
            return own, _find_references(_list_globals(type(value).construct))
        case ops.Primitive():
            return {key: item for key, item in vars(value).items() if key != "instance_name"}
        case FunctionType():
            captured = [item.cell_contents for item in value.__closure__ or ()]
            return id(value.__code__), id(value.__globals__), value.__defaults__, value.__kwdefaults__, captured
        case MethodType():
            return value.__func__, value.__self__
        case partial():
            return value.func, value.args, value.keywords
        case _:
            return id(value), _find_references([value])


def _find_references(values: Iterable[Any], depth: int = 3) -> list[Any]:
    """Return the parameters and cells in values that blocks share.

    The block that owns one of them must not share a graph with the others, which would read their own in its place.
    """
    found = []
    for value in values:
        if isinstance(value, Parameter | nn.Cell):
            found.append(value)
        elif depth and not isinstance(value, ModuleType | type | Context):
            items = value if isinstance(value, tuple | list | dict) else getattr(value, "__dict__", ())
            found += _find_references(items.values() if isinstance(items, dict) else items, depth - 1)
    return found


def _list_attributes(cell: nn.Cell) -> Iterable[tuple[str, Any]]:
    """Yield the attributes that can affect what a cell computes. MindSpore creates empty hook tables on demand."""
    for name, value in vars(cell).items():
        is_internal = name in BOOKKEEPING or name.startswith("__")
        is_empty_hook_table = name in HOOKS and not value
        if not is_internal and not is_empty_hook_table:
            yield name, value


def _list_globals(function: Any) -> list[Any]:
    """Return the values of the globals that a function outside MindSpore names."""
    if not hasattr(function, "__globals__") or function.__module__.startswith("mindspore."):
        return []
    return [function.__globals__[name] for name in function.__code__.co_names if name in function.__globals__]
