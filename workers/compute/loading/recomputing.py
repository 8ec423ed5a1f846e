"""Which cells keep no activations for the backward pass, and compute them again then?

It changes no bit, only memory and time. It must not choose cells itself, unless it is asked for all.
"""

from collections.abc import Iterator, Sequence

from mindspore import nn

from workers.compute.tensor_parallel.sliced_layers import ByInputs, ByOutputs, ByRows
from workers.errors import ProgramError

NONE, ALL = ("none",), ("all",)
MOST_NAMED = 8


def recompute(network: nn.Cell, asked: str | Sequence[str]) -> None:
    """Mark the cells that a spec asks for: none, all, or some by name. ProgramError for one that is not there."""
    chosen = (asked,) if isinstance(asked, str) else tuple(asked)
    if chosen == NONE:
        return
    known = {name: cell for name, cell in network.cells_and_names() if name}
    strange = [] if chosen == ALL else [name for name in chosen if name not in known]
    if strange:
        sliced = tuple(f"{name}." for name, cell in known.items() if isinstance(cell, ByInputs | ByOutputs | ByRows))
        own = [name for name in known if not name.startswith(sliced)]
        raise ProgramError(f"recompute names {', '.join(strange)}, and the network has no such cell; it has "
                           f"{', '.join(own[:MOST_NAMED])} and so on")  # fmt: skip
    for cell in _neighbours(network) if chosen == ALL else (known[name] for name in chosen):
        cell.recompute()


def _neighbours(network: nn.Cell) -> Iterator[nn.Cell]:
    """Yield the cells that the network runs one by one: all at once would need all their activations at once."""
    for cell in network.cells():
        if isinstance(cell, nn.CellList | nn.SequentialCell):
            yield from _neighbours(cell)
        else:
            yield cell
