"""Construction and validation of a program's optimizer: its parameters, loss scale and other hyperparameters."""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np
from mindspore import Parameter, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.internals.optimizers import is_constant_rate, is_rate_list
from workers.compute.optimizers.adamw import AdamW
from workers.numerics.optimizer_state import HYPERPARAMETER
from workers.numerics.state import Setting

USUAL_BATCH = 256
PLAIN = 0.1
"""A typical learning rate of SGD at USUAL_BATCH. It scales with the batch size (Goyal et al., arXiv 1706.02677)."""
ADAPTIVE = 0.001
"""A typical learning rate of an adaptive optimizer at USUAL_BATCH. It scales with the batch size's square root."""
TOO_HIGH = 10
"""The upper warning threshold, relative to the typical rate."""
TOO_LOW = 1 / 100
"""The lower warning threshold. Adaptive optimizers have none, to allow fine-tuning."""


def make(optimizer: Callable[[Sequence[Any]], Any], trainable: Sequence[Parameter]) -> nn.Optimizer:
    """Call the user's optimizer factory. Raise ProgramError unless it returns an nn.Optimizer."""
    if isinstance(optimizer, nn.Cell):
        name = type(optimizer).__name__
        if hasattr(nn, name):
            factory = f"nn.{name}"
        elif name == "AdamW":
            factory = "ctx.AdamW"
        else:
            factory = name
        raise ProgramError(Reason.of("refused_optimizer_itself", name=name, example=f"{factory}(parameters, ...)"))
    made = optimizer(list(trainable))
    if not isinstance(made, nn.Optimizer):
        raise ProgramError(Reason.of("refused_no_optimizer", type=type(made).__name__))
    _make_names_unique(made)
    return made


def _make_names_unique(optimizer: nn.Optimizer) -> None:
    """Make the parameters' names unique: an optimizer made of several has several parameters named global_step."""
    names: set[str] = set()
    for item in optimizer.get_parameters():
        name = item.name
        number = 1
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


def _list_inner_optimizers(optimizer: nn.Optimizer) -> Iterator[nn.Optimizer]:
    """Yield the nested optimizers, or the optimizer itself if there are none."""
    others = [cell for _, cell in optimizer.cells_and_names() if isinstance(cell, nn.Optimizer)]
    yield from others[1:] or others


def has_user_code(optimizer: nn.Optimizer) -> bool:
    """Return whether an optimizer, or a schedule or optimizer within it, has a class of the program."""
    classes = {type(cell) for _, cell in optimizer.cells_and_names()}
    return not all(each is AdamW or each.__module__.startswith("mindspore.") for each in classes)


def loss_scale(optimizer: nn.Optimizer) -> float:
    """Return the optimizer's loss scale. Raise ProgramError if nested optimizers disagree."""
    inner_scales = {
        float(item.loss_scale) for item in _list_inner_optimizers(optimizer) if isinstance(item.loss_scale, float)
    }
    if len(inner_scales) > 1:
        scales = " and ".join(map(str, sorted(inner_scales)))
        raise ProgramError(Reason.of("refused_scales", type=type(optimizer).__name__, found=scales))
    inner = inner_scales.pop() if inner_scales else 1.0
    if inner == 1.0 and isinstance(optimizer.loss_scale, float):
        return float(optimizer.loss_scale)
    return inner


def read_settings(optimizer: nn.Optimizer, weights: Collection[str]) -> dict[str, Setting]:
    """Return the learning rate lists and the scalars of an unsharded optimizer that has not run yet, by state key."""
    cells = [cell for _, cell in optimizer.cells_and_names()]
    rate_lists = {id(cell.learning_rate) for cell in cells if is_rate_list(cell)}
    classes = {type(cell) for cell in cells if isinstance(cell, nn.Optimizer)}
    is_builtin = all(each is AdamW or each.__module__.startswith("mindspore.") for each in classes)
    settings = {}
    suffixes = tuple(f"{mark}{name}" for name in weights for mark in "._")
    for item in optimizer.get_parameters():
        is_shared_scalar = item.size == 1 and item.name not in weights and not item.name.endswith(suffixes)
        if not is_shared_scalar and id(item) not in rate_lists:
            continue
        value = _read_initial_value(item)
        if isinstance(value, np.ndarray):
            key = f"optimizer/{item.name}"
            is_constant = id(item) in rate_lists or (is_builtin and HYPERPARAMETER.match(key) is not None)
            settings[key] = Setting(np.broadcast_to(value, item.shape).copy(), is_constant)
    return settings


def _read_initial_value(parameter: Parameter) -> object:
    """Return the initial value without running an initializer, which would advance the seeds of later ones."""
    if hasattr(parameter, "initial_value"):
        return parameter.initial_value
    return parameter.asnumpy() if parameter.init is None else None


def find_zero_from(optimizer: nn.Optimizer) -> int | None:
    """Return the number of updates after which all rates of an unsharded optimizer have fallen to 0 for good.

    None if one stays positive or is unknown, or if none is ever positive, which the program must intend.
    """
    is_nested = any(each is not optimizer for each in _list_inner_optimizers(optimizer))  # it may skip inner updates
    ignores_rate = isinstance(optimizer, nn.Rprop) or (isinstance(optimizer, nn.AdaFactor) and optimizer.relative_step)
    if is_nested or ignores_rate:
        return None
    end = max(map(_find_rate_end, _list_group_rates(optimizer)), default=0)
    return int(end) if 0 < end < math.inf else None


def _find_rate_end(rate: Any) -> float:
    """Return the number of updates up to the last positive rate. No cell is called, since it may have side effects."""
    if type(rate) is nn.CosineDecayLR:
        return math.inf if rate.min_lr else float(rate.decay_steps)
    if type(rate) is nn.PolynomialDecayLR:
        return math.inf if rate.end_learning_rate or rate.update_decay_steps else float(rate.decay_steps)
    parameter = rate.learning_rate if is_rate_list(rate) or is_constant_rate(rate) else rate
    values = _read_initial_value(parameter) if isinstance(parameter, Parameter) else None
    if not isinstance(values, np.ndarray) or values.reshape(-1)[-1]:
        return math.inf
    return int(np.flatnonzero(values).max(initial=-1)) + 1


def _list_group_rates(optimizer: nn.Optimizer) -> list[Any]:
    """Return each distinct rate: a parameter or a cell."""
    given = getattr(optimizer, "learning_rate", ())
    rates = given if isinstance(given, tuple | list | nn.CellList) else [given]
    return list({id(rate): rate for rate in rates}.values())


def count_listed_rates(optimizer: nn.Optimizer) -> list[int]:
    """Return the length of each list of learning rates."""
    return [len(cell.learning_rate) for _, cell in optimizer.cells_and_names() if is_rate_list(cell)]


def compare_schedule(optimizer: nn.Optimizer, steps: int) -> tuple[str, ...]:
    """Return a note if the list of learning rates is longer than the job. Raise ProgramError if it is shorter."""
    rates = count_listed_rates(optimizer)
    if min(rates, default=steps) < steps:
        raise ProgramError(Reason.of("refused_rates", rates=min(rates), steps=steps))
    if max(rates, default=steps) == steps:
        return ()
    return (Reason.of("heard_note_rates", rates=max(rates), steps=steps),)


def compare_rate(optimizer: nn.Optimizer, batch: int) -> tuple[str, ...]:
    """Return a warning if the peak learning rate is far from the typical one for this batch size."""
    rate = max(_list_rates(optimizer), default=0.0)
    batch_ratio = batch / USUAL_BATCH
    is_plain = isinstance(optimizer, nn.SGD | nn.Momentum)
    usual = PLAIN * batch_ratio if is_plain else ADAPTIVE * batch_ratio**0.5
    highest = TOO_HIGH * max(usual, PLAIN if is_plain else ADAPTIVE)  # a small batch does not lower the threshold
    lowest = TOO_LOW * usual if is_plain else 0.0
    if not rate or lowest <= rate <= highest:
        return ()
    if is_plain:
        return (Reason.of("heard_note_rate", rate=f"{rate:.3g}", batch=batch, usual=f"{usual:.2g}"),)
    return (Reason.of("heard_note_adaptive_rate", rate=f"{rate:.3g}", batch=batch, usual=f"{usual:.2g}"),)


def _list_rates(optimizer: nn.Optimizer) -> Iterator[float]:
    """Yield the learning rates that are plain numbers."""
    for each in _list_group_rates(optimizer):
        value = each.learning_rate if is_rate_list(each) else each
        if hasattr(value, "asnumpy"):
            yield float(value.asnumpy().max())
