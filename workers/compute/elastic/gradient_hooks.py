"""The gradient hooks of a script's parameters. They run in the network's backward pass, and not again in the update."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor

Hook = Callable[[Tensor], Tensor | None]


@ms.jit_class
class _Switch:
    """A graph keeps the value that it was compiled with."""

    def __init__(self) -> None:
        self.is_muted = False


_SWITCH = _Switch()


def intercept_hooks() -> None:
    """Make `muting_hooks` apply to all hooks that are registered on parameters from now on."""
    register = Parameter.register_hook

    def register_hook(parameter: Parameter, hook_fn: Hook) -> Any:
        def run_hook(gradient: Tensor) -> Tensor | None:
            if _SWITCH.is_muted:
                return gradient
            return hook_fn(gradient)

        return register(parameter, run_hook)

    Parameter.register_hook = register_hook


@contextmanager
def muting_hooks(is_muted: bool) -> Iterator[None]:
    """Skip the hooks in the backward passes that run or are compiled within the context, if `is_muted`."""
    _SWITCH.is_muted = is_muted
    try:
        yield
    finally:
        _SWITCH.is_muted = False
