"""Execution of a network through views of its cells, which replace some `construct` methods and change no cell.

On CPUs, the replacements compute on NumPy arrays that share the tensors' memory.

A decoding step has about 30 operators per layer, each on one token, and MindSpore takes longer to launch them than to
read the weights. Calling only the matrix products from a graph keeps that cost.
"""

from collections.abc import Callable, Mapping
from functools import partial
from inspect import ismethod
from typing import Any

import numpy as np
from mindspore import Tensor, from_numpy, nn

Form = Callable[..., Any]
"""Takes a cell's view, and then the cell's arguments."""
Convert = Callable[[Any], Any]


class Runner:
    """Runs cells through their `forms`, by type. A cell without one runs its own `construct`, on tensors."""

    def __init__(self, forms: Mapping[type, Form], *, is_on_host: bool = True) -> None:
        self._forms = forms
        self._is_on_host = is_on_host
        self.views: list[CellView] = []

    def close(self) -> None:
        """Free the weights that the views hold, without waiting for a garbage collection."""
        while self.views:
            vars(self.views.pop()).clear()

    def view(self, cell: nn.Cell) -> "CellView":
        """Return the view of a root. It returns what a form would, and is valid while no weight moves."""
        return CellView(self, cell, to_arrays if self._is_on_host else to_tensors)

    def has_form(self, cell: nn.Cell) -> bool:
        """Return whether a form replaces the cell's `construct`."""
        return type(cell) in self._forms

    def takes_arrays(self, cell: nn.Cell) -> bool:
        """Return whether the cell computes in NumPy."""
        return self._is_on_host and self.has_form(cell)

    def select_function(self, cell: nn.Cell, view: "CellView") -> Callable[..., Any]:
        """Return the function that computes a cell."""
        if self.has_form(cell):
            return partial(self._forms[type(cell)], view)
        needs_view = any(self.has_form(inner) for _, inner in cell.cells_and_names())
        return partial(type(cell).construct, view) if needs_view else cell

    def read_array(self, tensor: Tensor) -> Any:
        """Return a cell's weight or constant for a form in NumPy."""
        return tensor.asnumpy()


class CellView:
    """A cell's attributes, with views for its children. Calling it computes the cell, and converts the result."""

    def __init__(self, runner: Runner, cell: nn.Cell, convert_result: Convert) -> None:
        self.key = id(cell)
        self._runner = runner
        self._cell = cell
        self._convert = to_arrays if runner.takes_arrays(cell) else to_tensors
        self._convert_result = convert_result
        self._function: Callable[..., Any] | None = None
        runner.views.append(self)

    def __call__(self, *inputs: Any) -> Any:
        """Return the cell's outputs, as arrays if the caller computes in NumPy."""
        if self._function is None:
            self._function = self._runner.select_function(self._cell, self)
        if self._convert is to_arrays and self._convert_result is to_arrays:
            return self._function(*inputs)
        return self._convert_result(self._function(*self._convert(inputs)))

    def __getattr__(self, name: str) -> Any:
        value = self._wrap(getattr(self._cell, name))
        setattr(self, name, value)
        return value

    def _wrap(self, value: Any) -> Any:
        is_container = isinstance(value, nn.CellList) and not self._runner.has_form(value)
        if is_container or isinstance(value, tuple):
            return tuple(map(self._wrap, value))
        if isinstance(value, dict):
            return {key: self._wrap(item) for key, item in value.items()}
        if isinstance(value, nn.Cell):
            return CellView(self._runner, value, self._convert)
        if ismethod(value) and value.__self__ is self._cell:
            return partial(value.__func__, self)
        is_read = isinstance(value, Tensor) and self._convert is to_arrays
        return self._runner.read_array(value) if is_read else value


def to_arrays(value: Any) -> Any:
    """Convert the tensors in nested tuples."""
    if isinstance(value, tuple):
        return tuple(map(to_arrays, value))
    return value.asnumpy() if isinstance(value, Tensor) else value


def to_tensors(value: Any) -> Any:
    """Convert the arrays in nested tuples."""
    if isinstance(value, tuple):
        return tuple(map(to_tensors, value))
    return from_numpy(np.ascontiguousarray(value)) if isinstance(value, np.ndarray) else value
