"""The training and evaluation modes of cells, by the documented rule: those that `build` set are kept."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from mindspore import nn

from workers.program import Program

STATISTICS = "moving_mean", "moving_variance"


def enter_training_mode(program: Program) -> None:
    """Switch on the cells that `build` did not switch off. A leftover evaluation mode is not kept."""
    is_leftover = _has_leftover_mode(program.network, is_network=True)
    switched_off = [] if is_leftover else _list_switched_off(program.network)
    loss = program.loss
    if isinstance(loss, nn.Cell):
        if not (is_leftover and _has_leftover_mode(loss, is_network=False)):
            switched_off += _list_switched_off(loss)
        loss.set_train()
    program.network.set_train()
    for cell in switched_off:
        cell.add_flags(training=False)


@contextmanager
def evaluating(roots: Sequence[nn.Cell]) -> Iterator[None]:
    """Put cells and their children into evaluation mode within the context."""
    cells = [cell for root in roots for _, cell in root.cells_and_names()]
    switched_off = [cell for cell in cells if not cell.training]
    were_training = [root for root in roots if root.training]
    others = [cell for cell in cells if cell.training]
    for root in roots:
        root.set_train(False)
    try:
        yield
    finally:
        for root in were_training:
            root.set_train()
        for cell in others:
            cell.add_flags(training=True)
        for cell in switched_off:
            cell.add_flags(training=False)


def _list_switched_off(root: nn.Cell) -> list[nn.Cell]:
    return [cell for _, cell in root.cells_and_names() if cell.get_flags().get("training") is False]


def _has_leftover_mode(root: nn.Cell, *, is_network: bool) -> bool:
    """Return whether `build` seems to have only run an evaluation."""
    cells = [cell for _, cell in root.cells_and_names()]
    switched_off = _list_switched_off(root)
    if any(cell.get_flags().get("training") is True for cell in cells):
        return False
    if any(cell.trainable_params(recurse=False) for cell in set(cells).difference(switched_off)):
        return False
    if is_network and root in switched_off:
        return True
    return not any(map(_has_frozen_weight, switched_off))


def _has_frozen_weight(cell: nn.Cell) -> bool:
    own = cell.parameters_and_names(expand=False)
    return any(not item.requires_grad and name not in STATISTICS for name, item in own)
