"""The script's own code in its network's backward pass. A parameter's hooks do not run again in the update."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.elastic.observers import is_observing_hook, may_keep_values
from workers.numerics.policies.loss_scale import find_divisor
from workers.numerics.state import Array

Hook = Callable[[Tensor], Tensor | None]
ROUNDING = 1e-6
HALF_ROUNDING = 2e-2
"""Relative differences up to these, in float32 and in 16 bits, come from scaling a gradient and scaling it back."""
REGISTRATIONS = (
    (Tensor, "register_hook"),  # also for parameters
    (nn.Cell, "register_backward_hook"),
    (nn.Cell, "register_backward_pre_hook"),
    (ops.InsertGradientOf, "__init__"),
    (ops.HookBackward, "__init__"),
)
TEST_FACTORS = 2.0**20, 2.0**14, 2.0**8
"""The smaller ones are for gradients that overflow in float16."""
MARGIN = 1.5
RANDOM_MARGIN = 1000.0
"""How much too small a norm must be. The second is for a forward pass that draws random numbers."""


@ms.jit_class
class _Switch:
    """A graph keeps the value that it was compiled with."""

    def __init__(self) -> None:
        self.has_hooks = False
        self.is_muted = False
        self.is_testing = False
        """Whether the gradients are a test's, which no hook should record."""
        self.factor = 1.0
        """By which the rank's backward pass scales the script's gradients."""


@ms.jit_class
class _HookState:
    def __init__(self) -> None:
        self.is_removed = False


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
    """Notice all code that is added to a backward pass from now on, and make `muting_hooks` apply to parameters."""
    register = Parameter.register_hook

    def register_hook(parameter: Parameter, hook_fn: Hook) -> Any:
        observes = is_observing_hook(hook_fn, ())
        records = observes or may_keep_values(hook_fn)
        state = _HookState()

        def run_hook(gradient: Tensor) -> Tensor | None:
            if _SWITCH.is_muted or state.is_removed or (records and _SWITCH.is_testing):
                return gradient
            if records and _SWITCH.factor != 1.0:
                return _run_unscaled(hook_fn, gradient)
            return hook_fn(gradient)

        def remove() -> None:
            state.is_removed = True  # MindSpore's own removal does nothing after `discard_tape`
            vars(run_hook).update(muster_observes=True)
            type(handle).remove(handle)

        vars(run_hook).update(muster_hook=hook_fn, muster_observes=observes)
        handle = register(parameter, run_hook)
        handle.remove = remove
        return handle

    Parameter.register_hook = register_hook
    for owner, name in REGISTRATIONS:
        setattr(owner, name, _notice_calls(getattr(owner, name)))


def _notice_calls(register: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(register)
    def notice(*args: Any, **kwargs: Any) -> Any:
        _SWITCH.has_hooks = True
        return register(*args, **kwargs)

    return notice


def _run_unscaled(hook: Hook, gradient: Tensor) -> Tensor:
    """Show a hook the script's own gradient. The elements that it does not change keep their bits."""
    unscaled = gradient / _SWITCH.factor
    result = hook(unscaled)
    result = (unscaled if result is None else result) * _SWITCH.factor
    rounding = ROUNDING if gradient.dtype == ms.float32 else HALF_ROUNDING
    return ops.where((result - gradient).abs() <= gradient.abs() * rounding, gradient, result)


def set_batch_size(samples: int) -> None:
    """Let the recording hooks of the next backward pass see the gradient of the script's own loss.

    The rank multiplies that loss by the number of samples, and divides it by a power of two.
    """
    _SWITCH.factor = samples / find_divisor(samples)


def has_own_backward(network: nn.Cell) -> bool:
    """Return whether the script's code may run in the network's backward pass. The network must have run once."""
    rules = (getattr(type(cell), "bprop", None) for _, cell in network.cells_and_names())
    return _SWITCH.has_hooks or any(rule and not rule.__module__.startswith("mindspore.") for rule in rules)


def limits_gradients(measure: Callable[[float], tuple[bytes, Array]]) -> bool:
    """Return whether a backward pass clips or normalizes: a gradient then grows less than the loss does.

    `measure` returns the loss, and the norm of each weight's gradient if the loss is multiplied by a factor.
    """
    _SWITCH.is_testing = True
    try:
        loss, norms = measure(1.0)
        for factor in TEST_FACTORS:
            other_loss, scaled = measure(factor)
            margin = MARGIN if other_loss == loss else RANDOM_MARGIN
            if np.any((scaled * margin < norms * factor) & np.isfinite(norms)):
                return True
            if np.isfinite(scaled).all():
                break
        return False
    finally:
        _SWITCH.is_testing = False


@contextmanager
def muting_hooks(is_muted: bool) -> Iterator[None]:
    """Skip the hooks in the backward passes that run or are compiled within the context, if `is_muted`."""
    _SWITCH.is_muted = is_muted
    _SWITCH.factor = 1.0
    try:
        yield
    finally:
        _SWITCH.is_muted = False
