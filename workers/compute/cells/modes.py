"""Switching a network between training and evaluation mode with `set_train`.

Cells on which the user's `build` called `set_train(False)`, such as a frozen backbone, stay in evaluation mode during
training. `settle_modes` handles the exception, a mode that is left over from an evaluation or a model loader.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from mindspore import nn

from workers.common.messages.reason import Reason

STATISTICS = "moving_mean", "moving_variance"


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

    def name_cells(self) -> str:
        """Return the outermost cells that are in evaluation mode."""
        tops = sorted(path for path in self.eval_paths if not path or path.rpartition(".")[0] not in self.eval_paths)
        return ", ".join(path or type(self.network).__name__ for path in tops[:8])

    def note(self) -> str:
        """Return a warning that lists the cells kept in evaluation mode, or ""."""
        return Reason.of("heard_note_modes", cells=self.name_cells()) if self.eval_paths else ""


def capture_modes(network: nn.Cell) -> Modes:
    """Capture the modes that `set_train` has set."""
    return Modes(network, frozenset(path for path, cell in network.cells_and_names() if _get_mode(cell) is False))


def settle_modes(roots: Sequence[nn.Cell]) -> list[str]:
    """Put a network whose evaluation mode is left over into training mode, and return notes. Call it after `build`.

    `roots` holds the network, and the loss if it is a cell.
    """
    network = roots[0]
    is_whole = _get_mode(network) is False
    if not _is_left_over(network):
        return []
    if _has_frozen_part(network) and not is_whole:
        return []
    switched = [network, *(root for root in roots[1:] if _is_left_over(root) and not _has_frozen_part(root))]
    names = ", ".join(capture_modes(root).name_cells() for root in switched)
    for root in switched:
        root.set_train()
    return [Reason.of("note_training_mode", cells=names)]


def _get_mode(cell: nn.Cell) -> bool | None:
    """Return the last argument of `set_train`, or None if it was never called."""
    return cell.get_flags().get("training")  # type: ignore[no-any-return]


def _is_left_over(root: nn.Cell) -> bool:
    """Return whether all trainable cells are in evaluation mode, and no cell was put into training mode."""
    cells = [cell for _, cell in root.cells_and_names()]
    modes = set(map(_get_mode, cells))
    has_unset_trainable = any(cell.trainable_params(recurse=False) for cell in cells if _get_mode(cell) is None)
    return False in modes and True not in modes and not has_unset_trainable


def _has_frozen_part(root: nn.Cell) -> bool:
    """Return whether a cell in evaluation mode has frozen weights, which shows that the mode is intended."""
    return any(
        not item.requires_grad and name not in STATISTICS
        for _, cell in root.cells_and_names()
        if _get_mode(cell) is False
        for name, item in cell.parameters_and_names(expand=False)
    )
