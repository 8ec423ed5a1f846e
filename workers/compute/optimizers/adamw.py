"""AdamW with PyTorch's semantics: bias-corrected moments and decoupled weight decay (arXiv 1711.05101)."""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from numbers import Real
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import LINK, view_tensor
from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.adam_kernel import Coefficients, load_kernel
from workers.compute.internals.optimizers import is_rate_list
from workers.compute.operators.fused import OperatorSelector
from workers.compute.optimizers.adamw_kernels import (
    FUSED_ADAMW,
    Kernel,
    create_cpu_kernel,
    create_fused_kernel,
    create_host_kernel,
    create_portable_kernel,
)
from workers.compute.optimizers.rate_tables import RateWindow
from workers.kernels.bindings import Kernels
from workers.kernels.series import compute_power
from workers.numerics.state import Array

_adam = ops.Adam()
_assign = ops.Assign()
_mul = ops.Mul()


class AdamW(nn.Optimizer):  # type: ignore[misc]
    """Adam with decoupled weight decay. `Context.AdamW` creates it, and documents the arguments."""

    def __init__(
        self,
        parameters: Iterable[Any],
        learning_rate: Any = 1e-3,
        betas: Sequence[float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: Any = 0.01,
    ) -> None:
        super().__init__(learning_rate, parameters, weight_decay)
        _validate(self.parameters, betas, eps)
        # The kernel takes float32 betas, and the bias correction must match them.
        self.beta1, self.beta2 = (Tensor(float(beta), ms.float32) for beta in betas)
        self.eps = Tensor(float(eps), ms.float32)
        self.zero = Tensor(0.0, ms.float32)
        self.is_fused = False
        self.cpu_kernels: Kernels | None = None
        self._rate_window = RateWindow()
        self.exp_avg = self.parameters.clone("exp_avg", "zeros")
        self.exp_avg_sq = self.parameters.clone("exp_avg_sq", "zeros")
        if not self.is_group:  # MindSpore exempts parameters named beta or gamma; PyTorch does not
            self.decay_flags = (self.exec_weight_decay,) * len(self.parameters)

    def __call__(self, gradients: Sequence[Tensor]) -> Any:
        """Apply gradients. Compiled callers use `construct` instead."""
        is_eager = not is_graph_mode() and type(self).construct is AdamW.construct
        if is_eager:
            self._update_eagerly(gradients)
            return True
        return super().__call__(gradients)

    def construct(self, gradients: Sequence[Tensor]) -> bool:
        """Apply gradients with MindSpore operators."""
        gradients = self.gradients_centralization(gradients)
        rates = self.get_lr()
        decays = self.get_weight_decay()
        self.assignadd(self.global_step, self.global_step_increase_tensor)
        step = self.global_step.to(ms.float32).reshape(())
        root = ops.sqrt(1 - ops.pow(self.beta2, step))
        correction = root / (1 - ops.pow(self.beta1, step))
        eps = self.eps * root
        if self.is_group:
            rates = rates if self.is_group_lr else (rates,) * len(gradients)
            scalars = self.map_(ops.partial(_compute_scalars, correction), rates, decays)
        else:
            scalars = (_compute_scalars(correction, rates, decays),) * len(gradients)
        # The compiler would unroll a loop by recursion, which fails with several hundred parameters.
        update = ops.partial(_update_tensor, self.zero, self.beta1, self.beta2, eps)
        self.map_(update, self.decay_flags, scalars, self.parameters, self.exp_avg, self.exp_avg_sq, gradients)
        return True

    def _update_eagerly(self, gradients: Sequence[Tensor]) -> None:
        """Compute the coefficients on the host, so that both transfer modes round them alike."""
        if self.is_group and any(self.grad_centralization_flags):
            gradients = self.gradients_centralization(gradients)
        count = len(self.parameters)
        rates = list(self.learning_rate) if self.is_group_lr else [self.learning_rate] * count
        decays = self.weight_decay if self.is_group else [self.weight_decay] * count
        completed, (beta1, beta2, eps, *values) = self._evaluate([self.beta1, self.beta2, self.eps, *rates, *decays])
        view_tensor(self.global_step)[...] = completed + 1
        step = completed.item() + 1
        power = pow if self.cpu_kernels is None else compute_power
        root = math.sqrt(1 - power(beta2, step))
        bias = 1 - power(beta1, step)
        create_kernel = cache(self._select_kernel())
        rows = zip(self.parameters, self.exp_avg, self.exp_avg_sq, gradients, strict=True)
        for tensors, rate, decay in zip(rows, values[:count], values[count:], strict=True):
            coefficients = Coefficients(rate * root / bias, beta1, beta2, eps * root, 1 - rate * decay)
            create_kernel(coefficients)(*tensors)

    def _select_kernel(self) -> Callable[[Coefficients], Kernel]:
        if self.cpu_kernels is not None:
            return partial(create_cpu_kernel, self.cpu_kernels)
        if not LINK.is_copying and load_kernel() is not None:
            return create_host_kernel
        return create_fused_kernel if self.is_fused else create_portable_kernel

    def _evaluate(self, settings: Sequence[Any]) -> tuple[Array, list[float]]:
        """Return the step counter, and the value of each tensor or schedule. They are downloaded together."""
        distinct = {id(item): item for item in settings}
        tables = {key: item.learning_rate for key, item in distinct.items() if is_rate_list(item)}
        others = {key: self._compute_setting(item) for key, item in distinct.items() if key not in tables}
        step, found = self._rate_window.read(self.global_step, [*tables.values()], [*others.values()])
        values = dict(zip([*tables, *others], found, strict=True))
        return step, [values[id(item)] for item in settings]

    def _compute_setting(self, setting: Any) -> Tensor:
        return setting(self.global_step) if isinstance(setting, nn.Cell) else setting


def create_adamw(operators: OperatorSelector, *arguments: Any) -> AdamW:
    """Return an AdamW that uses the fused kernel if the startup comparison accepts it."""
    optimizer = AdamW(*arguments)
    optimizer.is_fused = operators.accepts(FUSED_ADAMW)
    optimizer.cpu_kernels = operators.cpu_kernels.kernels if operators.cpu_kernels else None
    return optimizer


def _compute_scalars(correction: Tensor, rate: Tensor, decay: Tensor) -> tuple[Tensor, Tensor]:
    """Return the step size and the decay factor."""
    return _mul(rate, correction), 1 - _mul(rate, ops.reshape(decay, ()))


def _update_tensor(  # noqa: PLR0913 - unpacking tuples for each parameter slows compilation
    zero: Tensor,
    beta1: Tensor,
    beta2: Tensor,
    eps: Tensor,
    has_decay: bool,
    scalars: tuple[Tensor, Tensor],
    weight: Tensor,
    mean: Tensor,
    square: Tensor,
    gradient: Tensor,
) -> bool:
    if has_decay:
        _assign(weight, _mul(weight, scalars[1]))
    # Zero powers turn off the kernel's own bias correction, which does not scale eps.
    _adam(weight, mean, square, zero, zero, scalars[0], beta1, beta2, eps, gradient)
    return True


def _validate(parameters: Iterable[Any], betas: Any, eps: Any) -> None:
    is_pair = isinstance(betas, Sequence) and len(betas) == 2
    if not is_pair or not all(isinstance(beta, Real) and 0 <= np.float32(beta) < 1 for beta in betas):
        raise ProgramError(Reason.of("adamw_betas", value=repr(betas)))
    if not (isinstance(eps, Real) and 0 <= float(eps) < math.inf):
        raise ProgramError(Reason.of("adamw_eps", value=repr(eps)))
    for item in parameters:
        if item.dtype != ms.float32:
            raise ProgramError(Reason.of("adamw_dtype", name=item.name, type=item.dtype))
