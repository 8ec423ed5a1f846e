"""The gradient hooks of a script's parameters. They run in the network's backward pass, and not again in the update."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, ops

from workers.compute.elastic.observers import is_observing_hook, may_keep_values
from workers.numerics.policies.loss_scale import find_divisor

Hook = Callable[[Tensor], Tensor | None]
ROUNDING = 1e-6
HALF_ROUNDING = 2e-2
"""Relative differences up to these, in float32 and in 16 bits, come from scaling a gradient and scaling it back."""


@ms.jit_class
class _Switch:
    """A graph keeps the value that it was compiled with."""

    def __init__(self) -> None:
        self.is_muted = False
        self.factor = 1.0
        """By which the rank's backward pass scales the script's gradients."""


_SWITCH = _Switch()


class GradientHooks:
    """The script's hooks on some parameters. MindSpore keeps them in native code, where no traversal finds them."""

    def __init__(self, parameters: Iterable[Parameter]) -> None:
        self._parameters = list(parameters)

    def list_modifying(self) -> list[Hook]:
        """Return the hooks that may change a gradient."""
        wrappers = (each for item in self._parameters for each in item.hooks())
        return [each.muster_hook for each in wrappers if not getattr(each, "muster_observes", True)]

    def name_stateful(self) -> list[str]:
        """Name the parameters with a hook whose result depends on the calls that it gets."""
        pairs = ((item, getattr(each, "muster_hook", each)) for item in self._parameters for each in item.hooks())
        return list(dict.fromkeys(item.name for item, hook in pairs if may_keep_values(hook)))


def intercept_hooks() -> None:
    """Make `muting_hooks` apply to all hooks that are registered on parameters from now on."""
    register = Parameter.register_hook

    def register_hook(parameter: Parameter, hook_fn: Hook) -> Any:
        observes = is_observing_hook(hook_fn, ())
        may_repeat = not (observes or may_keep_values(hook_fn))

        def run_hook(gradient: Tensor) -> Tensor | None:
            if _SWITCH.is_muted:
                return gradient
            if _SWITCH.factor == 1.0:
                return hook_fn(gradient)
            return _run_unscaled(hook_fn, gradient, may_repeat=may_repeat)

        vars(run_hook).update(muster_hook=hook_fn, muster_observes=observes)
        return register(parameter, run_hook)

    Parameter.register_hook = register_hook


def _run_unscaled(hook: Hook, gradient: Tensor, *, may_repeat: bool) -> Tensor:
    """Run a hook on the script's own gradient. A linear hook keeps the bits that it gives for the scaled one."""
    factor = _SWITCH.factor
    result = _apply(hook, gradient / factor) * factor
    direct = _apply(hook, gradient * 1) if may_repeat else gradient  # a hook may write to its argument
    rounding = ROUNDING if gradient.dtype == ms.float32 else HALF_ROUNDING
    return ops.where((result - direct).abs() <= direct.abs() * rounding, direct, result)


def _apply(hook: Hook, gradient: Tensor) -> Tensor:
    result = hook(gradient)
    return gradient if result is None else result


def set_batch_size(samples: int) -> None:
    """Let the hooks of the next backward pass see the gradient of the script's own loss, which a clamp depends on.

    The rank multiplies that loss by the number of samples, and divides it by a power of two.
    """
    _SWITCH.factor = samples / find_divisor(samples)


@contextmanager
def muting_hooks(is_muted: bool) -> Iterator[None]:
    """Skip the hooks in the backward passes that run or are compiled within the context, if `is_muted`."""
    _SWITCH.is_muted = is_muted
    _SWITCH.factor = 1.0
    try:
        yield
    finally:
        _SWITCH.is_muted = False
