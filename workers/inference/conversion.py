"""Execution of a network's cells on NumPy arrays, which are views of their tensors; see docs/decisions/threads.md."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from mindspore import Tensor, from_numpy, nn

from workers.inference.numpy_layers import FORWARD_PASSES

Forward = Callable[..., Any]


class CellView:
    """The `self` of a forward pass on arrays: a cell's attributes, with arrays for tensors and functions for cells."""

    def __init__(self, cell: nn.Cell, children: Mapping[str, Any]) -> None:
        self._cell = cell
        vars(self).update(children)

    def __getattr__(self, name: str) -> Any:
        value = _to_arrays(getattr(self._cell, name))
        setattr(self, name, value)
        return value


def convert_to_numpy(cell: nn.Cell) -> Forward | None:
    """Make a cell compute in NumPy if it and all cells within it can, and return its function of arrays.

    Otherwise return None. The cell then runs in MindSpore, and those within it are converted where possible.
    """
    children = {name: convert_to_numpy(child) for name, child in cell.name_cells().items()}
    forward = FORWARD_PASSES.get(type(cell))
    if forward is None or None in children.values():
        return None
    function = partial(forward, CellView(cell, children))
    vars(cell)["construct"] = lambda *inputs: _to_tensors(function(*_to_arrays(inputs)))
    return function


def _to_arrays(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_to_arrays, value))
    return value.asnumpy() if isinstance(value, Tensor) else value


def _to_tensors(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_to_tensors, value))
    return from_numpy(np.ascontiguousarray(value))
