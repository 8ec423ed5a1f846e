"""Sequential networks (chains), which pass one tensor from cell to cell and can be split into pipeline stages."""

from collections.abc import Mapping
from typing import Any

from mindspore import Tensor, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.repeats import note_repeats
from workers.compute.internals.cells import get_children
from workers.program import Program


class CellSequence(nn.Cell):  # type: ignore[misc]
    """A sequence of consecutive cells that keep their names from the original network."""

    def __init__(self, cells: Mapping[str, nn.Cell]) -> None:
        super().__init__()
        for name, cell in cells.items():
            self.insert_child_to_cell(name, cell)
        self.cells_in_order = list(cells.values())

    def construct(self, x: Tensor) -> Any:
        """Apply the cells in order."""
        for cell in self.cells_in_order:
            x = cell(x)
        return x


def is_chain(network: nn.Cell) -> bool:
    """Return whether the network is sequential."""
    return isinstance(network, CellSequence | nn.SequentialCell) and type(network).construct in (
        CellSequence.construct,
        nn.SequentialCell.construct,
    )


def chain_of(program: Program, field: str) -> dict[str, nn.Cell]:
    """Return a sequential network's cells by name. Raise ProgramError if the program cannot be split.

    `field` names the spec field that requires the split, for the error message.
    """
    if not is_chain(program.network):
        raise ProgramError(Reason.of("refused_chain", wish=field, type=type(program.network).__name__))
    if program.loss is None:
        raise ProgramError(Reason.of("refused_inner_loss", wish=field))
    note_repeats(program.network)
    return dict(get_children(program.network))
