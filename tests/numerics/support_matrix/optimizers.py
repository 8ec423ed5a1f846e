"""Compatibility cases for mindspore.nn optimizers and learning rate schedules."""

# ruff: noqa: D102 - the class docstrings describe `construct`

from collections.abc import Callable, Sequence
from typing import Any

from mindspore import nn
from mindspore.nn.learning_rate_schedule import LearningRateSchedule

MakeOptimizer = Callable[[Sequence[Any]], Any]


def _two_groups(parameters: Sequence[Any]) -> list[dict[str, Any]]:
    """Return parameter groups out of network order, with no weight decay and a separate learning rate for biases."""
    biases = [item for item in parameters if item.name.endswith("bias")]
    rest = [item for item in parameters if not item.name.endswith("bias")]
    return [{"params": biases, "weight_decay": 0.0, "lr": 0.02}, {"params": rest, "weight_decay": 0.1}]


def _ordered(parameters: Sequence[Any]) -> list[dict[str, Any]]:
    return [*_two_groups(parameters), {"order_params": list(parameters)}]


def _centred(parameters: Sequence[Any]) -> list[dict[str, Any]]:
    wide = [item for item in parameters if len(item.shape) > 1]
    return [
        {"params": wide, "grad_centralization": True},
        {"params": [item for item in parameters if len(item.shape) < 2]},
    ]


OPTIMIZERS: dict[str, MakeOptimizer] = {
    "ASGD": lambda parameters: nn.ASGD(parameters, 0.05, t0=2.0),
    "AdaFactor": lambda parameters: nn.AdaFactor(parameters, 0.01, scale_parameter=False, relative_step=False),
    "AdaFactor, relative step": lambda parameters: nn.AdaFactor(parameters),
    "AdaMax": lambda parameters: nn.AdaMax(parameters, 0.01),
    "Adadelta": lambda parameters: nn.Adadelta(parameters, 1.0),
    "Adagrad": lambda parameters: nn.Adagrad(parameters, learning_rate=0.05),
    "Adam": lambda parameters: nn.Adam(parameters, 0.01),
    "Adam, use_nesterov": lambda parameters: nn.Adam(parameters, 0.01, use_nesterov=True),
    "Adam, use_amsgrad": lambda parameters: nn.Adam(parameters, 0.01, use_amsgrad=True),
    "Adam, use_lazy": lambda parameters: nn.Adam(parameters, 0.01, use_lazy=True),
    "Adam, use_offload": lambda parameters: nn.Adam(parameters, 0.01, use_offload=True),
    "AdamOffload": lambda parameters: nn.AdamOffload(parameters, 0.01),
    "AdamWeightDecay": lambda parameters: nn.AdamWeightDecay(parameters, 0.01, weight_decay=0.1),
    "FTRL": lambda parameters: nn.FTRL(parameters, learning_rate=0.05),
    "LARS": lambda parameters: nn.LARS(nn.Momentum(parameters, 0.1, 0.9)),
    "Lamb": lambda parameters: nn.Lamb(parameters, 0.01),
    "LazyAdam": lambda parameters: nn.LazyAdam(parameters, 0.01),
    "Momentum": lambda parameters: nn.Momentum(parameters, 0.05, 0.9),
    "Momentum, use_nesterov": lambda parameters: nn.Momentum(parameters, 0.05, 0.9, use_nesterov=True),
    "Momentum, weight_decay": lambda parameters: nn.Momentum(parameters, 0.05, 0.9, weight_decay=0.1),
    "Momentum, groups": lambda parameters: nn.Momentum(_two_groups(parameters), 0.05, 0.9, weight_decay=0.05),
    "Momentum, order_params": lambda parameters: nn.Momentum(_ordered(parameters), 0.05, 0.9, weight_decay=0.05),
    "Momentum, grad_centralization": lambda parameters: nn.Momentum(_centred(parameters), 0.05, 0.9),
    "Momentum, loss_scale": lambda parameters: nn.Momentum(parameters, 0.05, 0.9, loss_scale=1024.0),
    "ProximalAdagrad": lambda parameters: nn.ProximalAdagrad(parameters, learning_rate=0.05),
    "RMSProp": lambda parameters: nn.RMSProp(parameters, 0.01),
    "RMSProp, centered": lambda parameters: nn.RMSProp(parameters, 0.01, centered=True),
    "Rprop": lambda parameters: nn.Rprop(parameters, 0.01),
    "SGD": lambda parameters: nn.SGD(parameters, 0.05),
    "SGD, momentum, dampening": lambda parameters: nn.SGD(parameters, 0.05, momentum=0.9, dampening=0.1),
    "SGD, momentum, weight_decay": lambda parameters: nn.SGD(parameters, 0.05, momentum=0.9, weight_decay=0.1),
}


def _with_learning_rate(rate: Callable[[], Any]) -> MakeOptimizer:
    return lambda parameters: nn.Momentum(parameters, rate(), 0.9)


def _decayed(parameters: Sequence[Any]) -> Any:
    """Return AdamWeightDecay with a weight decay schedule."""
    return nn.AdamWeightDecay(parameters, 0.01, weight_decay=nn.ExponentialDecayLR(0.1, 0.5, 2))


def _grouped_rates(parameters: Sequence[Any]) -> Any:
    first, *rest = list(parameters)
    groups = [{"params": [first], "lr": nn.CosineDecayLR(0.001, 0.1, 8)}, {"params": rest}]
    return nn.Momentum(groups, nn.ExponentialDecayLR(0.1, 0.5, 2), 0.9)


class WarmupThenDecay(LearningRateSchedule):
    """A user-defined schedule: linear warmup, then polynomial decay."""

    def __init__(self) -> None:
        super().__init__()
        self.warm = nn.WarmUpLR(0.1, 2)
        self.rest = nn.PolynomialDecayLR(0.1, 0.01, 6, 1.0)

    def construct(self, global_step: Any) -> Any:
        if global_step < 2:
            return self.warm(global_step)
        return self.rest(global_step)


SCHEDULES: dict[str, MakeOptimizer] = {
    "CosineDecayLR": _with_learning_rate(lambda: nn.CosineDecayLR(0.01, 0.1, 4)),
    "ExponentialDecayLR": _with_learning_rate(lambda: nn.ExponentialDecayLR(0.1, 0.5, 2)),
    "InverseDecayLR": _with_learning_rate(lambda: nn.InverseDecayLR(0.1, 0.5, 2)),
    "NaturalExpDecayLR": _with_learning_rate(lambda: nn.NaturalExpDecayLR(0.1, 0.5, 2)),
    "PolynomialDecayLR": _with_learning_rate(lambda: nn.PolynomialDecayLR(0.1, 0.01, 3, 1.0)),
    "WarmUpLR": _with_learning_rate(lambda: nn.WarmUpLR(0.1, 3)),
    "LearningRateSchedule of your own": _with_learning_rate(WarmupThenDecay),
    "ExponentialDecayLR, CosineDecayLR by group": _grouped_rates,
    "ExponentialDecayLR as weight_decay": _decayed,
    "cosine_decay_lr": _with_learning_rate(lambda: nn.cosine_decay_lr(0.01, 0.1, 40, 10, 4)),
    "exponential_decay_lr": _with_learning_rate(lambda: nn.exponential_decay_lr(0.1, 0.5, 40, 2, 2)),
    "inverse_decay_lr": _with_learning_rate(lambda: nn.inverse_decay_lr(0.1, 0.5, 40, 2, 2)),
    "natural_exp_decay_lr": _with_learning_rate(lambda: nn.natural_exp_decay_lr(0.1, 0.5, 40, 2, 2)),
    "piecewise_constant_lr": _with_learning_rate(lambda: nn.piecewise_constant_lr([2, 40], [0.1, 0.01])),
    "polynomial_decay_lr": _with_learning_rate(lambda: nn.polynomial_decay_lr(0.1, 0.01, 40, 10, 3, 1.0)),
    "warmup_lr": _with_learning_rate(lambda: nn.warmup_lr(0.1, 40, 1, 3)),
}
