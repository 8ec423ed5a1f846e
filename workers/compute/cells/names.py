"""Protection of parameter names, by which Muster identifies parameters in gradients, checkpoints and exports.

A MindSpore cell renames the parameters of each cell that it adopts. So does the temporary container that
`self.layers[:-1]` creates, which would turn `encoder.layers.0.weight` into `0.weight`.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

from mindspore import Parameter, nn

_fixed = WeakValueDictionary[int, Parameter]()
"""By id, because a parameter's clones would inherit an attribute."""
_is_allowed = ContextVar("is_allowed", default=False)


def fix_names(parameters: Iterable[Parameter]) -> None:
    """Make these parameters keep their names, except within `allowing_renames`."""
    _guard_names()
    _fixed.update((id(item), item) for item in parameters)


@contextmanager
def allowing_renames() -> Iterator[None]:
    """Let the enclosed code rename parameters whose names are fixed."""
    token = _is_allowed.set(True)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def allow_renames(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `function` within `allowing_renames`."""

    def call(*args: Any) -> Any:
        with allowing_renames():
            return function(*args)

    return call


@cache
def _guard_names() -> None:
    """Patch MindSpore for the rest of the process. It still replaces names that collide by the parameters' paths."""
    name = Parameter.name

    def set_name(parameter: Parameter, value: str | None) -> None:
        if _is_allowed.get() or id(parameter) not in _fixed:
            name.fset(parameter, value)

    Parameter.name = name.setter(set_name)
    nn.Cell.check_names_and_refresh_name = allow_renames(nn.Cell.check_names_and_refresh_name)
