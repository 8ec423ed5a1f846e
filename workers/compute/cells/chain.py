"""Between which cells may a network be cut?

Its cells run one after the other, with one tensor between any two. It must not cut.
"""

from collections.abc import Mapping
from typing import Any

from mindspore import Tensor, nn

from workers.errors import ProgramError
from workers.program import Program


class Run(nn.Cell):  # type: ignore[misc]
    """Neighbouring cells of a network, one after the other, by the names that they have in it."""

    def __init__(self, cells: Mapping[str, nn.Cell]) -> None:
        super().__init__()
        for name, cell in cells.items():
            self.insert_child_to_cell(name, cell)
        self.cells_in_order = list(cells.values())

    def construct(self, x: Tensor) -> Any:
        """Return what the last cell gives."""
        for cell in self.cells_in_order:
            x = cell(x)
        return x


def is_chain(network: nn.Cell) -> bool:
    """Say whether the network runs its cells one after the other."""
    return isinstance(network, Run | nn.SequentialCell) and type(network).construct in (
        Run.construct,
        nn.SequentialCell.construct,
    )


def chain_of(program: Program, wish: str) -> dict[str, nn.Cell]:
    """Return the cells of the network between which it may be cut, by name. ProgramError if it is no chain.

    `wish`: the field of the spec that asks for it.
    """
    if not is_chain(program.network):
        raise ProgramError(f"{wish} needs an nn.SequentialCell, which can be cut between its cells, and the network is "
                           f"a {type(program.network).__name__}; write it as one, or leave that field out")  # fmt: skip
    if program.loss is None:
        raise ProgramError(f"{wish} needs the loss apart from the network: give it as loss=")
    return dict(program.network.name_cells())
