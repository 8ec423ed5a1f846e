"""Lazy updates of tables with sparse gradients: rows that a step has not looked up keep their weights and state.

Muster reduces dense gradients, so it runs the dense update and then restores the rows whose gradient is zero.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from mindspore import Parameter, nn, ops

from workers.common.messages.reason import Reason
from workers.compute.device.transfer import Transfer
from workers.compute.internals.cells import get_primitives
from workers.numerics.state import Array

SPARSE_LOOKUPS = ops.EmbeddingLookup, ops.SparseGatherV2
LAZY_OPTIMIZERS = nn.LazyAdam, nn.FTRL, nn.ProximalAdagrad
ROW_STATE = "moment1", "moment2", "vhat", "moments", "linear", "accum"
"""The attributes in which these optimizers keep one tensor for each weight."""


def find_sparse_tables(roots: Sequence[nn.Cell]) -> frozenset[str]:
    """Return the matrices of the cells that look rows up with sparse gradients. Call it before they are replaced."""
    cells = (cell for root in roots for _, cell in root.cells_and_names() if _is_sparse(cell))
    return frozenset(item.name for cell in cells for item in cell.get_parameters(expand=False) if item.ndim > 1)


def _is_sparse(cell: nn.Cell) -> bool:
    if isinstance(cell, nn.EmbeddingLookup):
        return bool(cell.sparse)
    names = getattr(getattr(cell.construct, "__code__", None), "co_names", ())
    namespace = getattr(cell.construct, "__globals__", {})
    used = [*get_primitives(cell).values(), *map(namespace.get, names)]
    is_created = any(kind.__name__ in names for kind in SPARSE_LOOKUPS)
    return is_created or any(isinstance(item, SPARSE_LOOKUPS) for item in used)


class LazyRows:
    """The tables that an optimizer updates lazily. `state` holds the parameters of the training state, by key."""

    def __init__(self, optimizer: nn.Cell, tables: Collection[str], state: Mapping[str, Parameter]) -> None:
        keys = {id(item): key for key, item in state.items()}
        self._keys: dict[str, list[str]] = {}
        """For each such table, the keys of its weights and its optimizer state."""
        self.notes: list[str] = []
        for cell, index, table in _list_updates(optimizer, tables):
            if _is_lazy(cell):
                tensors = [table, *(getattr(cell, name)[index] for name in ROW_STATE if hasattr(cell, name))]
                self._keys[table.name] = [keys[id(item)] for item in tensors]
            elif isinstance(cell, nn.Adam) and cell.exec_weight_decay and cell.decay_flags[index]:
                self.notes.append(Reason.of("note_dense_decay", name=table.name))

    @contextmanager
    def keeping_unused(self, gradients: Mapping[str, Array], transfer: Transfer) -> Iterator[None]:
        """Undo what the update within the context does to the rows without a gradient."""
        saved = []
        for name, keys in self._keys.items():
            unused = ~gradients[name].reshape(len(gradients[name]), -1).any(1)
            saved += [(key, unused, transfer.read(key)[unused]) for key in keys]
        yield
        if saved:
            transfer.bind()  # the first run of a graph may have moved the parameters
        for key, unused, values in saved:
            transfer.views[key][unused] = values


def has_lazy_rows(optimizer: nn.Cell, tables: Collection[str]) -> bool:
    """Return whether an optimizer updates one of the sparse tables lazily."""
    return any(_is_lazy(cell) for cell, _, _ in _list_updates(optimizer, tables))


def _is_lazy(optimizer: nn.Optimizer) -> bool:
    return isinstance(optimizer, LAZY_OPTIMIZERS) or (isinstance(optimizer, nn.Adam) and optimizer.use_lazy)


def _list_updates(optimizer: nn.Cell, tables: Collection[str]) -> Iterator[tuple[nn.Optimizer, int, Parameter]]:
    """Yield each of the possibly nested optimizers that has one of the tables, with the table's position in it."""
    for _, cell in optimizer.cells_and_names():
        if isinstance(cell, nn.Optimizer):
            yield from ((cell, index, item) for index, item in enumerate(cell.parameters) if item.name in tables)
