"""Construction and validation of a program's optimizer: its parameters, loss scale and learning rate schedule."""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from mindspore import Parameter, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.internals.optimizers import is_rate_list


def make(optimizer: Callable[[Sequence[Any]], Any], trainable: Sequence[Parameter]) -> nn.Optimizer:
    """Call the user's optimizer factory. Raise ProgramError unless it returns an nn.Optimizer."""
    if isinstance(optimizer, nn.Cell):
        name = type(optimizer).__name__
        factory = f"nn.{name}" if hasattr(nn, name) else "ctx.AdamW" if name == "AdamW" else name
        raise ProgramError(Reason.of("refused_optimizer_itself", name=name, example=f"{factory}(parameters, ...)"))
    made = optimizer(list(trainable))
    if not isinstance(made, nn.Optimizer):
        raise ProgramError(Reason.of("refused_no_optimizer", type=type(made).__name__))
    _name_apart(made)
    return made


def _name_apart(optimizer: nn.Optimizer) -> None:
    """Make the parameters' names unique: an optimizer made of several has several parameters named global_step."""
    names: set[str] = set()
    for item in optimizer.get_parameters():
        name, number = item.name, 1
        while item.name in names:
            number += 1
            item.name = f"{name}.{number}"
        names.add(item.name)


def trained(optimizer: nn.Optimizer, trainable: Collection[Parameter]) -> list[Parameter]:
    """Return the optimizer's parameters in gradient order, which parameter groups may have changed.

    Omitted parameters stay frozen. Raises ProgramError if one is not a trainable parameter of the program.
    """
    known = {id(item) for item in trainable}
    unknown = [item.name for item in optimizer.parameters if id(item) not in known]
    if unknown:
        raise ProgramError(Reason.of("refused_strange", names=", ".join(unknown[:5])))
    return list(optimizer.parameters)


def _within(optimizer: nn.Optimizer) -> Iterator[nn.Optimizer]:
    """Yield the nested optimizers, or the optimizer itself if there are none."""
    others = [cell for _, cell in optimizer.cells_and_names() if isinstance(cell, nn.Optimizer)]
    yield from others[1:] or others


def loss_scale(optimizer: nn.Optimizer) -> float:
    """Return the optimizer's loss scale. Raise ProgramError if nested optimizers disagree."""
    found = {float(item.loss_scale) for item in _within(optimizer) if isinstance(item.loss_scale, float)}
    if len(found) > 1:
        raise ProgramError(
            Reason.of(
                "refused_scales",
                type=type(optimizer).__name__,
                found=" and ".join(str(item) for item in sorted(found)),
            )
        )
    inner = found.pop() if found else 1.0
    return inner if inner != 1.0 or not isinstance(optimizer.loss_scale, float) else float(optimizer.loss_scale)


def compare_schedule(optimizer: nn.Optimizer, steps: int) -> tuple[str, ...]:
    """Return a note if the list of learning rates is longer than the job. Raise ProgramError if it is shorter."""
    rates = [len(cell.learning_rate) for _, cell in optimizer.cells_and_names() if is_rate_list(cell)]
    if min(rates, default=steps) < steps:
        raise ProgramError(Reason.of("refused_rates", rates=min(rates), steps=steps))
    if max(rates, default=steps) == steps:
        return ()
    return (Reason.of("heard_note_rates", rates=max(rates), steps=steps),)
