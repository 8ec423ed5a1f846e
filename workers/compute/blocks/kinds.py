"""Structural signatures of cells. Cells with equal signatures compute the same function of their parameters.

A signature covers every attribute, including constants such as a layer index. Unknown objects compare by identity.
"""

from collections.abc import Hashable, Iterable, Sequence
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import xxhash
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.blocks.autograd import needs_gradient
from workers.compute.blocks.trees import PLAIN
from workers.compute.rng.dropout import Hashing

HOOKS = ("_lazy_forward_pre_hook", "_lazy_forward_hook", "_lazy_backward_pre_hook", "_lazy_backward_hook")
CONTENTS = {"_params", "_cells", "_buffers", "_params_list", "_primitives"}
BOOKKEEPING = frozenset(vars(nn.Cell())) - {*CONTENTS, *HOOKS, "training", "mixed_precision_type", "has_bprop"}
"""The attributes of every cell that do not affect what it computes."""


class Signature:
    """Describes values, with the cell's own `parameters` identified by position instead of identity."""

    def __init__(self, parameters: Sequence[Parameter]) -> None:
        self._positions = {id(item): position for position, item in enumerate(parameters)}
        self._visited = dict[int, int]()

    def describe(self, value: Any) -> Hashable:
        """Return a hashable description."""
        if isinstance(value, (*PLAIN, np.generic)):
            return type(value), repr(value)
        if isinstance(value, Parameter):
            return self._positions.get(id(value), id(value)), value.shape, value.dtype, needs_gradient(value)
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
            return {
                key: item for key, item in list_attributes(value) if key != "layer" or not isinstance(value, Hashing)
            }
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
            return id(value)


def list_attributes(cell: nn.Cell) -> Iterable[tuple[str, Any]]:
    """Return the attributes that can affect what a cell computes. MindSpore creates empty hook tables on demand."""
    return (
        (name, value)
        for name, value in vars(cell).items()
        if name not in BOOKKEEPING and not name.startswith("__") and (name not in HOOKS or value)
    )


def has_hooks(cell: nn.Cell) -> bool:
    """Return whether hooks are registered on the cell itself."""
    return any(vars(cell).get(name) for name in HOOKS)
