"""Deferred initialization of optimizer state, so that a rank allocates only the state of its own parameters.

Until it is allocated, a state tensor records its initial value and takes no memory.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor
from mindspore.common.initializer import Constant, Initializer, One, Zero, initializer

from workers.compute.internals.optimizers import creating_state_with
from workers.compute.optimizers.memory import unbind
from workers.numerics.state import Array


class CopyOf(Initializer):  # type: ignore[misc]
    """Initializes a tensor with the value of a weight."""

    def __init__(self, weight: Parameter) -> None:
        super().__init__()
        self.weight = weight

    def _initialize(self, array: Array) -> None:
        array[...] = self.weight.asnumpy()


@contextmanager
def deferring_state(weights: Collection[Parameter]) -> Iterator[None]:
    """Leave new parameters uninitialized if their value is a constant, an initializer or a copy of a weight."""
    known = {id(item) for item in weights}
    create = Parameter.__new__

    def create_deferred(cls: type, default_input: Any, *args: Any, **kwargs: Any) -> Parameter:
        value = default_input
        value = initializer(CopyOf(value), value.shape, value.dtype) if id(value) in known else _compress(value)
        return create(cls, value, *args, **kwargs)

    def clone(source: Parameter, init: Any = "same") -> Parameter:
        is_copy = isinstance(init, str) and init == "same"
        value = source if is_copy else initializer(init, source.shape, source.dtype)
        return Parameter(value, source.name, source.requires_grad)

    with creating_state_with(create_deferred, clone):
        yield


def _compress(value: Any) -> Any:
    """Return an uninitialized tensor in place of one whose elements are all equal. Scalars are initialized."""
    if isinstance(value, np.ndarray):
        value = Tensor(value)
    if not isinstance(value, Tensor):
        return value
    if value.size <= 1:
        return Tensor(value.asnumpy().copy())
    if value.init is not None:
        return initializer(_get_initializer(value), value.shape, value.dtype) if isinstance(value, Parameter) else value
    array = value.asnumpy()
    if array.min() == array.max():
        return initializer(array.item(0), value.shape, value.dtype)
    return Tensor(array.copy())


def _get_initializer(parameter: Parameter) -> Any:
    """Return a parameter's current initializer. `set_data` with an initializer changes only `init_mode`."""
    return getattr(parameter.init_mode, "init", None) or parameter.init


def record_initial_value(parameter: Parameter) -> None:
    """Set `initial_value` to an initializer or a broadcastable array, and free the parameter's memory."""
    if hasattr(parameter, "initial_value"):  # several calls of a factory may share a schedule
        return
    value = _get_initializer(parameter) if parameter.init is not None else parameter.asnumpy().copy()
    if type(value) in (Zero, One, Constant):
        fill = value
        value = np.empty(())
        fill(value)
    parameter.initial_value = value
    unbind(parameter)


def initialize(parameter: Parameter, zeros: Array) -> None:
    """Write a parameter's initial value into an array of zeros."""
    value = parameter.initial_value
    if isinstance(value, Initializer):
        value(zeros)
    elif value.any():
        zeros[...] = value


def start_equal(first: Parameter, second: Parameter) -> bool:
    """Return whether two state tensors have the same initial value. Random values never count as equal."""
    one = first.initial_value
    other = second.initial_value
    if (first.shape, first.dtype, type(one)) != (second.shape, second.dtype, type(other)):
        return False
    if isinstance(one, CopyOf):
        return one.weight is other.weight
    return isinstance(one, np.ndarray) and one.tobytes() == other.tobytes()
