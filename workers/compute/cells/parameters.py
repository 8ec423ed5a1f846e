"""Discovery of a program's trainable parameters and buffers."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import mindspore as ms
from mindspore import Parameter, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.names import allowing_renames
from workers.compute.device.restoring import restoring_values
from workers.numerics.flat_buffer import Kind
from workers.program import Program


@dataclass(frozen=True, slots=True)
class Buffer:
    """A non-trainable parameter that the forward pass modifies, and its reduction across micro-batches."""

    parameter: Parameter
    kind: Kind


def get_root_cells(program: Program) -> tuple[nn.Cell, ...]:
    """Return the cells that are trained: the network, and the loss if it is a cell.

    If a parameter of the loss has the same name as one of the network's, the loss's names get the prefix "loss.".
    """
    network = program.network
    loss = program.loss
    if any(isinstance(cell, nn.TrainOneStepCell) for _, cell in network.cells_and_names()):
        raise ProgramError(Reason.of("refused_trains_itself"))
    if not isinstance(loss, nn.Cell) or loss is network:
        return (network,)
    names = {item.name: item for item in network.get_parameters()}
    if any(names.get(item.name, item) is not item for item in loss.get_parameters()):
        with allowing_renames():
            loss.update_parameters_name("loss.")
    return network, loss


def find_trainable(cells: Sequence[nn.Cell], program: Program) -> list[Parameter]:
    """Return the optimizer's parameters: the network's, then those of the loss that extra_state does not name."""
    found = list(program.network.trainable_params())
    known = {id(item) for item in (*found, *program.extra_state)}
    for part in cells[1:]:
        found += [item for item in part.trainable_params() if id(item) not in known]
    return found


def set_trained(parameter: Parameter, is_trained: bool) -> None:
    """Record whether a parameter is trained. The trace tracks frozen ones too, which sets their `requires_grad`."""
    parameter.requires_grad = is_trained
    parameter.muster_trained = is_trained


def needs_gradient(source: Any) -> bool:
    """Return whether a parameter is trained, or whether a variable depends on one that is."""
    is_trained = getattr(source, "muster_trained", None)
    return bool(source.requires_grad if is_trained is None else is_trained)  # a parameter's own flag is slow to read


def discarding_buffer_updates(program: Program) -> AbstractContextManager[object]:
    """Undo what startup passes write to declared buffers. A layer may update them in evaluation mode too."""
    return restoring_values([item for item in program.network.get_parameters() if item.name in program.buffers])


def buffers(cells: Sequence[nn.Cell], program: Program) -> Iterator[Buffer]:
    """Yield the batch normalization statistics and the buffers that the program declares."""
    known = {item.name: item for part in cells for item in part.get_parameters()}
    for name in program.buffers:
        if name not in known:
            raise ProgramError(Reason.of("refused_buffer_unknown", name=repr(name)))
    declared = {name: "sum" if callable(kind) else kind for name, kind in program.buffers.items()}
    for _, cell in (pair for part in cells for pair in part.cells_and_names()):
        if not cell.training or getattr(cell, "use_batch_statistics", None) is False:
            continue  # reducing frozen statistics could change them by rounding
        for statistic in ("moving_mean", "moving_variance"):
            if isinstance(getattr(cell, statistic, None), Parameter):
                declared.setdefault(getattr(cell, statistic).name, "mean")
    for name in sorted(declared):
        if known[name].requires_grad:
            raise ProgramError(Reason.of("refused_buffer_trained", name=repr(name)))
        if known[name].dtype != ms.float32:
            raise ProgramError(Reason.of("refused_buffer_type", name=repr(name), type=known[name].dtype))
        yield Buffer(known[name], declared[name])
