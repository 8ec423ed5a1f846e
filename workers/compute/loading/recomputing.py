"""Activation recomputation (gradient checkpointing), which trades time for memory without changing results."""

from collections.abc import Iterator, Sequence

from mindspore import nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.tensor_parallel.sliced_layers import ColumnParallelDense, RowParallelDense, VocabParallelEmbedding

NONE = ("none",)
ALL = ("all",)
MAX_NAMED = 8


def recompute(network: nn.Cell, asked: str | Sequence[str]) -> None:
    """Enable recomputation for "none", "all" or the named cells. Raise ProgramError for an unknown name."""
    cells = find_recomputed(network, asked)
    if cells is None:
        cells = list(_top_level_cells(network))
    for cell in cells:
        cell.recompute()


def find_recomputed(network: nn.Cell, asked: str | Sequence[str]) -> list[nn.Cell] | None:
    """Return the cells that the spec's `recompute` names, or None for "all"."""
    names = (asked,) if isinstance(asked, str) else tuple(asked)
    if names == NONE:
        return []
    if names == ALL:
        return None
    known = {name: cell for name, cell in network.cells_and_names() if name}
    unknown = [name for name in names if name not in known]
    if unknown:
        sliced = tuple(
            f"{name}."
            for name, cell in known.items()
            if isinstance(cell, RowParallelDense | ColumnParallelDense | VocabParallelEmbedding)
        )
        own = [name for name in known if not name.startswith(sliced)]
        raise ProgramError(Reason.of("refused_recompute", names=", ".join(unknown), cells=", ".join(own[:MAX_NAMED])))
    return [known[name] for name in names]


def _top_level_cells(network: nn.Cell) -> Iterator[nn.Cell]:
    """Yield the top-level cells, flattening containers. Recomputing the network as one unit would save no memory."""
    for cell in network.cells():
        if isinstance(cell, nn.CellList | nn.SequentialCell):
            yield from _top_level_cells(cell)
        else:
            yield cell
