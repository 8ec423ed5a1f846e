"""Switching a network between training and evaluation mode with `set_train`.

Cells on which the user's `build` called `set_train(False)`, such as a frozen backbone, stay in evaluation mode during
training. The exception is a network with all its trainable cells in evaluation mode: `build` is then assumed to have
only run an evaluation, and the whole network is switched to training mode.
"""

from dataclasses import dataclass

from mindspore import nn

from workers.common.messages.reason import Reason


@dataclass(frozen=True, slots=True)
class Modes:
    """The cells of a network, by their paths, that stay in evaluation mode while it trains."""

    network: nn.Cell
    eval_paths: frozenset[str]

    def train(self) -> None:
        """Put the network into training mode."""
        self.network.set_train()
        for path, cell in self.network.cells_and_names():
            if path in self.eval_paths:
                cell.add_flags(training=False)

    def evaluate(self) -> None:
        """Put the network into evaluation mode."""
        self.network.set_train(False)

    def note(self) -> str:
        """Return a warning that lists the cells kept in evaluation mode, or ""."""
        tops = sorted(path for path in self.eval_paths if not path or path.rpartition(".")[0] not in self.eval_paths)
        named = ", ".join(path or "the network" for path in tops[:8])
        return Reason.of("heard_note_modes", cells=named) if tops else ""


def capture_modes(network: nn.Cell) -> Modes:
    """Capture the modes that `build` set.

    If no trainable cell is in training mode, `build` is assumed to have merely run an evaluation, and all cells train.
    """
    cells = dict(network.cells_and_names())
    eval_paths = frozenset(path for path, cell in cells.items() if cell.get_flags().get("training") is False)
    learns = any(cell.trainable_params(recurse=False) for path, cell in cells.items() if path not in eval_paths)
    return Modes(network, eval_paths if learns else frozenset())
