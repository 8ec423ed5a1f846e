"""A record of the network's structure as `build` returned it, before it is sliced or partitioned across ranks.

It lets the optimizer factory see the same cells, parameter names and shapes in every layout.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from mindspore import nn

from workers.compute.cells.parameters import find_trainable, get_root_cells
from workers.compute.internals.cells import get_children
from workers.compute.tensor_parallel.sums import Sum
from workers.program import Program


class UnshardedNetwork:
    """The user's parameters, with their own names and whole shapes. Keep it only while the rank starts."""

    def __init__(self, program: Program) -> None:
        roots = get_root_cells(program)
        self.trainable = find_trainable(roots, program)
        self.parameters = {item.name: item for root in roots for item in root.get_parameters()}
        self._requires_grad = {name: item.requires_grad for name, item in self.parameters.items()}
        self._cells = [cell for root in roots for _, cell in root.cells_and_names()]
        self._children = [dict(get_children(cell)) for cell in self._cells]
        self._sums = [[*cell.parts.values()] for cell in self._cells if isinstance(cell, Sum)]

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Restore the cells and `requires_grad` temporarily, for a factory that calls `network.trainable_params()`."""
        current = [dict(get_children(cell)) for cell in self._cells]
        flags = {name: item.requires_grad for name, item in self.parameters.items()}
        self._set_children(self._children)
        self._set_requires_grad(self._requires_grad)
        try:
            yield
        finally:
            self._set_children(current)
            self._set_requires_grad(flags)

    def find_unevenly_frozen(self, trained: Collection[str]) -> set[str]:
        """Return the frozen parameters of each `ctx.Sum` whose partitions are not all frozen in the same way."""
        found: set[str] = set()
        for partitions in self._sums:
            names = [[item.name for item in partition.get_parameters()] for partition in partitions]
            patterns = {tuple(index for index, name in enumerate(each) if name in trained) for each in names}
            if len(patterns) > 1:
                found.update(name for each in names for name in each if name not in trained)
        return found

    def _set_requires_grad(self, flags: Mapping[str, bool]) -> None:
        for name, item in self.parameters.items():
            if item.requires_grad != flags[name]:
                item.requires_grad = flags[name]

    def _set_children(self, children: Sequence[Mapping[str, nn.Cell]]) -> None:
        for cell, each in zip(self._cells, children, strict=True):
            get_children(cell).clear()
            get_children(cell).update(each)
