"""The script's own code in its network's backward pass. A parameter's hooks do not run again in the update."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, NamedTuple

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.blocks.reachable import is_user_module, list_reachable_types
from workers.compute.device.runtime import is_graph_mode
from workers.compute.elastic.observers import is_observing_hook, may_keep_values
from workers.compute.internals.autograd import Function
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
LARGE_FACTORS = 2.0**40, 2.0**20, 2.0**14, 2.0**8, 2.0**4
"""Powers of two, which change no rounding. All but the first are for gradients that overflow in float16."""
SMALL_FACTOR = 2.0**-30
MAX_TEST_SCALE = 2.0**10
"""A dynamic loss scale starts so high that gradients overflow."""
NEGLIGIBLE = 1e-20
"""Smaller gradients may underflow in float32 if they are multiplied by `SMALL_FACTOR`."""
HALF_UNDERFLOW = 2.0**-17
"""A root-mean-square difference up to this comes from summing gradients that were subnormal in float16."""
MARGIN = 1000.0
"""By which factor norms must differ if they cannot be equal, because of random numbers or underflow."""


class Measurement(NamedTuple):
    """The result of a test's forward and backward passes."""

    loss: bytes
    gradients: list[Array]


@ms.jit_class
class _Switch:
    """A graph keeps the value that it was compiled with."""

    def __init__(self) -> None:
        self.has_hooks = False
        self.is_muted = False
        self.is_testing = False
        """Whether the gradients are a test's, which no hook should record."""
        self.is_compiled = False
        """Whether the tested script is in graph mode. `_run_unscaled` then cannot spare a hook the test."""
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
            is_spared = observes or (records and not _SWITCH.is_compiled)
            if _SWITCH.is_muted or state.is_removed or (_SWITCH.is_testing and is_spared):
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
    return _SWITCH.has_hooks or any(map(_defines_backward, list_reachable_types([("", network)])))


def _defines_backward(kind: type) -> bool:
    if issubclass(kind, nn.Cell):
        return is_user_module(getattr(getattr(kind, "bprop", None), "__module__", None))
    is_operator = issubclass(kind, Function | ops.Primitive)
    return issubclass(kind, ops.Custom) or (is_operator and is_user_module(kind.__module__))


def is_nonlinear(measure: Callable[[float], Measurement], loss_scale: float) -> bool:
    """Return whether a gradient is not proportional to the loss, as after clipping, a threshold or an added penalty.

    `measure` runs the network with its loss multiplied by a number.
    """
    scale = min(loss_scale, MAX_TEST_SCALE)
    with _testing():
        expected = measure(scale)
        for factor in LARGE_FACTORS:
            found = measure(scale * factor)
            is_finite = all(np.isfinite(each).all() for each in found.gradients)
            is_half = not is_finite or factor != LARGE_FACTORS[0]
            if _differ(expected, found, factor, is_half=is_half):
                return True
            if is_finite:
                break
        # In float16 these gradients underflow to zero, so only what a hook adds can show.
        return _differ(expected, measure(scale * SMALL_FACTOR), SMALL_FACTOR, underflows=is_half)


def depends_on_sign(measure: Callable[[float], Measurement], loss_scale: float) -> bool:
    """Return whether the negated loss has other than the negated gradients, as if only positive ones pass."""
    scale = min(loss_scale, MAX_TEST_SCALE)
    with _testing():
        return _differ(measure(scale), measure(-scale), -1.0)


@contextmanager
def _testing() -> Iterator[None]:
    _SWITCH.is_testing = True
    _SWITCH.is_compiled = is_graph_mode()
    try:
        yield
    finally:
        _SWITCH.is_testing = False


def _differ(
    expected: Measurement, found: Measurement, factor: float, *, is_half: bool = False, underflows: bool = False
) -> bool:
    """Return whether a finite gradient differs from `factor` times the expected one."""
    is_repeatable = expected.loss == found.loss and not underflows
    for one, scaled in zip(expected.gradients, found.gradients, strict=True):
        other = scaled.astype(np.float64) / factor
        norm = np.linalg.norm(one.astype(np.float64))
        other_norm = np.linalg.norm(other)
        if not np.isfinite(norm + other_norm):
            continue
        tolerance = HALF_ROUNDING * norm + HALF_UNDERFLOW * one.size**0.5 if is_half else ROUNDING * norm + NEGLIGIBLE
        if is_repeatable and np.linalg.norm(other - one) > tolerance:
            return True
        if norm > NEGLIGIBLE and (other_norm > norm * MARGIN or (other_norm * MARGIN < norm and not underflows)):
            return True
    return False


@contextmanager
def muting_hooks(is_muted: bool) -> Iterator[None]:
    """Skip the hooks in the backward passes that run or are compiled within the context, if `is_muted`."""
    _SWITCH.is_muted = is_muted
    _SWITCH.factor = 1.0
    try:
        yield
    finally:
        _SWITCH.is_muted = False
