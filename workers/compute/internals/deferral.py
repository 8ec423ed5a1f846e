"""Deferred parameter initialization: `build` records initializers instead of allocating weights.

MindSpore's `no_init_parameters` is not enough. Under it, a copy of a parameter gets other random values than the
original, reads return zeros or fail, writes are lost, and an embedding with `padding_idx` is allocated anyway. Here a
parameter is allocated when `build` uses its values.
"""

import inspect
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar
from unittest.mock import patch

import numpy as np
from mindspore import Parameter, Tensor, nn, ops
from mindspore.common.initializer import Initializer

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.compute.internals.cells import sharing_load_operator
from workers.compute.internals.graph_cache import get_jit_executor, list_jit_parameters
from workers.compute.internals.training_loop import wait_for_operators
from workers.numerics.state import Array

Method = Callable[..., Any]
Result = TypeVar("Result")
ARITHMETIC = [f"__{form}{name}__" for name in ("add", "sub", "mul", "truediv", "pow") for form in ("", "r", "i")]
IN_PLACE = [name for name in dir(Tensor) if name.endswith("_") and not name.startswith("_")]
CASTS = "astype", "to", "half", "float", "double", "bfloat16"
"""On a deferred parameter, these would crash the process."""
VALUE_METHODS = (*ARITHMETIC, *IN_PLACE, *CASTS, "__neg__", "__getitem__", "__setitem__", "value", "reshape", "view")
UNINITIALIZED_ERRORS = ("is uninitialized", "pointer[device_address] is null")
"""MindSpore's errors for any other operator on a deferred parameter."""


class DeferredValues(Initializer):  # type: ignore[misc]
    """One sample of an initializer. Copies of a parameter share it, and so get equal values."""

    def __init__(self, initializer: Callable[[Array], None], zero_row: int | None = None) -> None:
        super().__init__()
        self.initializer = initializer
        self.zero_row = zero_row
        self.key: int | None = None
        """The seed of the sample, fixed at its first use."""

    def _initialize(self, out: Array) -> None:
        if self.key is None:
            self.key = int(np.random.randint(1 << 63))
        numpy_state = np.random.get_state()
        python_state = random.getstate()
        np.random.seed(divmod(self.key, 1 << 32))
        random.seed(self.key)
        try:
            self.initializer(out)
        finally:
            np.random.set_state(numpy_state)
            random.setstate(python_state)
        if self.zero_row is not None:
            out[self.zero_row] = 0


def is_deferred(value: Any) -> bool:
    """Return whether a value is a tensor with an initializer and no data. `assign_value` keeps the initializer."""
    return isinstance(value, Tensor) and value.init is not None and not value._data_ptr()


@contextmanager
def defer_initialization() -> Iterator[None]:
    """Create parameters without allocating them. Raises ProgramError if an operator needs a deferred one."""
    with sharing_load_operator(), ExitStack() as stack:
        for owner, name, replacement in list(_list_patches()):
            stack.enter_context(patch.object(owner, name, replacement))
        try:
            yield
        except (ProgramError, RuntimeError, ValueError) as error:
            if any(text in str(error) for text in UNINITIALIZED_ERRORS):
                raise ProgramError(Reason.of(Code.WEIGHTS_DEFERRED_READ)) from error
            raise


def build_for_execution(build: Callable[[], Result], execution: str) -> tuple[Result, list[Reason]]:
    """Call `build` with the initialization of an execution mode, and return its result and notes.

    Operators cannot be intercepted in general, so eager mode builds again if one needs a deferred parameter.
    """
    if execution == "graph":
        return build(), []
    try:
        with defer_initialization():
            result = build()
            wait_for_operators()  # operators report their errors later
        return result, []
    except ProgramError as error:
        if execution != "eager" or kind_of(Reason.from_error(error)) != Code.WEIGHTS_DEFERRED_READ:
            raise
    return build(), [Reason.of("weights_not_deferred")]


def probe_deferral() -> bool:
    """Return whether a parameter stays unallocated until it is read."""
    with defer_initialization():
        weight = nn.Dense(2, 2, weight_init="ones").weight
        return is_deferred(weight) and (weight + 1).asnumpy().tolist() == [[2, 2], [2, 2]]


def _list_patches() -> Iterator[tuple[type, str, Any]]:
    concrete = Parameter._get_base_class(Tensor)
    new_args = Parameter._get_parameter_new_args
    # The flag of `no_init_parameters` would be reset by a library that uses that context manager too.
    yield Parameter, "_get_parameter_new_args", staticmethod(lambda data, count, *_: new_args(data, count, False))
    yield Parameter, "__init__", _share_initializer(Parameter.__init__)
    yield Parameter, "set_data", _share_initializer(Parameter.set_data)
    yield nn.Embedding, "__init__", _defer_padding(nn.Embedding.__init__)
    methods = [(concrete, name) for name in VALUE_METHODS if callable(getattr(concrete, name, None))]
    for owner, name in (*methods, *((kind, "__call__") for kind in (ops.Assign, ops.AssignAdd, ops.AssignSub))):
        yield owner, name, _allocate_arguments(getattr(owner, name))
    yield Tensor, "__init__", _allocate_arguments(Tensor.__init__, first=1)
    yield concrete, "assign_value", _drop_initializer(concrete.assign_value)
    yield get_jit_executor(), "compile", _allocate_compiled(get_jit_executor().compile)
    data = concrete.data
    if hasattr(data, "__set__"):
        yield concrete, "data", property(_allocate_arguments(data.__get__), _drop_initializer(data.__set__))


def _defer(parameter: Parameter, values: DeferredValues) -> None:
    parameter.init = values
    parameter.init_mode = Tensor(dtype=parameter.dtype, shape=parameter.shape, init=values)


def _share_initializer(method: Method) -> Method:
    def run(parameter: Parameter, *args: Any, **kwargs: Any) -> Any:
        source: Any = args[0] if args else kwargs.get("default_input", kwargs.get("data"))
        if is_deferred(source) and not isinstance(source.init, DeferredValues):
            source.init = DeferredValues(source.init)
        result = method(parameter, *args, **kwargs)
        if is_deferred(source) and is_deferred(parameter):
            _defer(parameter, source.init)
        return result

    return run


def _drop_initializer(method: Method) -> Method:
    def run(parameter: Parameter, value: Tensor) -> Any:
        if is_deferred(value):
            value.init_data()
        parameter.init = None
        parameter.init_mode = None
        return method(parameter, value)

    return run


def _allocate_arguments(method: Method, first: int = 0) -> Method:
    def run(*args: Any, **kwargs: Any) -> Any:
        for value in (*args[first:], *kwargs.values()):
            if isinstance(value, Parameter) and is_deferred(value):
                value.init_data()
        return method(*args, **kwargs)

    return run


def _allocate_compiled(compile_graph: Method) -> Method:
    """A `@jit` graph would give a deferred parameter zeros, which the job would take for its initial values."""

    def run(*args: Any, **kwargs: Any) -> Any:
        key = compile_graph(*args, **kwargs)
        for parameter in filter(is_deferred, list_jit_parameters(key)):
            parameter.init_data()
        return key

    return run


def _defer_padding(constructor: Method) -> Method:
    def run(cell: nn.Embedding, *args: Any, **kwargs: Any) -> None:
        given = inspect.signature(constructor).bind(cell, *args, **kwargs).arguments
        row = given.get("padding_idx")
        is_valid_row = isinstance(row, int) and 0 <= row < given["vocab_size"]
        if is_valid_row and not isinstance(given.get("embedding_table"), Tensor):
            constructor(**given | {"padding_idx": None})
            cell.padding_idx = row
            cell.embedding_table.init.zero_row = row
        else:
            constructor(**given)
        cell.init_tensor = None  # a second reference to the table, which the layer never reads

    return run
