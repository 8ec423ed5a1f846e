"""Sequential networks (chains), which pass one tensor from cell to cell and can be split into pipeline stages."""

from collections.abc import Mapping, Sequence
from typing import Any

from mindspore import Tensor, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.internals.cells import get_children
from workers.program import Program

REPEAT_MARK = "__muster_repeated"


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
    if not isinstance(network, CellSequence | nn.SequentialCell):
        return False
    # A subclass may override `construct`.
    return type(network).construct in (CellSequence.construct, nn.SequentialCell.construct)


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


def note_repeats(container: nn.Cell, before: str | None = None) -> None:
    """Record that Muster relies on the positions of a container's cells, or of those `before` the named one.

    Muster 0.2.0 altered programs that use one cell twice in a container: MindSpore's `name_cells` omits repetitions,
    and that release replaced or dropped layers by their position in it.
    """
    names = list(get_children(container))
    distinct = container.name_cells()
    if before is not None:
        names = names[: names.index(before)]
    if repeated := [name for name in names if name not in distinct]:
        vars(container)[REPEAT_MARK] = repeated[0]


def find_noted_repeat(roots: Sequence[nn.Cell]) -> str:
    """Return the path of a repetition that `note_repeats` has found, or ""."""
    for root in roots:
        for path, cell in root.cells_and_names():
            if REPEAT_MARK in vars(cell):
                return f"{path}.{vars(cell)[REPEAT_MARK]}".lstrip(".")
    return ""
