"""AdamW with PyTorch's semantics: bias-corrected moments and decoupled weight decay (arXiv 1711.05101)."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import astuple
from functools import cache
from numbers import Real
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import LINK, read_tensor, upload, view_tensor
from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.adam_kernel import Coefficients, load_kernel, update_in_place

_adam = ops.Adam()
_assign = ops.Assign()
_mul = ops.Mul()


class AdamW(nn.Optimizer):  # type: ignore[misc]
    """See Context.AdamW."""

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
        self.exp_avg = self.parameters.clone("exp_avg", "zeros")
        self.exp_avg_sq = self.parameters.clone("exp_avg_sq", "zeros")
        if not self.is_group:  # MindSpore exempts parameters named beta or gamma; PyTorch does not
            self.decay_flags = (self.exec_weight_decay,) * len(self.parameters)

    def __call__(self, gradients: Sequence[Tensor]) -> Any:
        """Apply gradients. Compiled callers use `construct` instead."""
        is_eager = not is_graph_mode() and type(self).construct is AdamW.construct
        if is_eager and load_kernel() is not None:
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
        rates = self._evaluate(list(self.learning_rate) if self.is_group_lr else [self.learning_rate] * count)
        decays = self._evaluate(self.weight_decay if self.is_group else [self.weight_decay] * count)
        view_tensor(self.global_step)[...] = read_tensor(self.global_step) + 1
        step, beta1, beta2, eps = (read_tensor(x).item() for x in (self.global_step, self.beta1, self.beta2, self.eps))
        root = math.sqrt(1 - beta2**step)
        upload_scalars = cache(_upload_scalars)
        rows = zip(self.parameters, self.exp_avg, self.exp_avg_sq, gradients, rates, decays, strict=True)
        for weight, mean, square, gradient, rate, decay in rows:
            coefficients = Coefficients(rate * root / (1 - beta1**step), beta1, beta2, eps * root, 1 - rate * decay)
            if LINK.is_copying:
                scalars = upload_scalars(coefficients)
                _update_on_device(weight, mean, square, gradient, scalars, has_decay=coefficients.decay_factor != 1)
                continue
            values = np.asarray(gradient.asnumpy(), order="C")
            update_in_place(weight.asnumpy(), mean.asnumpy(), square.asnumpy(), values, coefficients)

    def _evaluate(self, settings: Sequence[Any]) -> list[float]:
        """Return the current value of each tensor or schedule. A schedule that parameters share runs once."""
        values = {}
        for item in settings:
            if id(item) not in values:
                tensor = item(self.global_step) if isinstance(item, nn.Cell) else item
                values[id(item)] = read_tensor(tensor).item()
        return [values[id(item)] for item in settings]


def _upload_scalars(coefficients: Coefficients) -> list[Tensor]:
    return [upload(np.array(value, np.float32)).tensor for value in (0, *astuple(coefficients))]


def _update_on_device(
    weight: Tensor, mean: Tensor, square: Tensor, gradient: Tensor, scalars: Sequence[Tensor], *, has_decay: bool
) -> None:
    """Run the operators whose CPU kernels do the same arithmetic as `update_in_place`."""
    zero, step_size, beta1, beta2, eps, decay_factor = scalars
    if has_decay:
        weight.copy_(_mul(weight, decay_factor))
    _adam(weight, mean, square, zero, zero, step_size, beta1, beta2, eps, gradient)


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
