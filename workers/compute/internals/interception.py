"""The private places at which a script calls MindSpore, reads a tensor or iterates over a dataset."""

import functools
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from mindspore import Parameter, Tensor, grad, nn, set_seed
from mindspore.dataset.engine import iterators
from mindspore.ops.composite import base

from workers.compute.internals.graph_cache import TRACING_MODULES, get_jit_executor

Hook = Callable[..., Any]
"""Takes the original function, followed by its arguments."""
SCALAR_READS = "item", "_item", "tolist", "get_bytes", "__bool__", "__int__", "__float__", "__index__"
TEXT_READS = "__str__", "__repr__"
ARRAY_READS = "asnumpy", "numpy"
"""On a CPU, the result shares the tensor's memory. `__array__` calls the first."""
ABANDONED_REFERENCES = 4
"""From a list, the tensor's own attributes, a loop variable and the argument of `getrefcount`."""
MUTABLE_ORIGIN = "__ms_origin_object__"


def intercept(undo: ExitStack, owner: Any, name: str, hook: Hook) -> None:
    """Route the calls of a method through `hook`, until `undo` is closed."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def intercepted(*args: Any, **kwargs: Any) -> Any:
        return hook(original, *args, **kwargs)

    replace_attribute(undo, owner, name, intercepted)


def replace_attribute(undo: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Set an attribute of a class or module until `undo` is closed. A later patch by the script stays in place."""
    restore = (setattr, owner, name, vars(owner)[name]) if name in vars(owner) else (delattr, owner, name)
    undo.callback(lambda: vars(owner).get(name) is value and restore[0](*restore[1:]))
    setattr(owner, name, value)


class _InstanceHook:
    """Hooks a method's calls, but its class still shows the original, whose code the "bytecode" capture mode reads."""

    def __init__(self, original: Hook, hook: Hook) -> None:
        self._original = original
        self._hook = hook

    def __get__(self, instance: Any, kind: type | None = None) -> Hook:
        return self._original if instance is None else functools.partial(self._hook, self._original, instance)


def intercept_calls(undo: ExitStack, call_cell: Hook, call_function: Hook, call_gradient: Hook) -> None:
    """Intercept cells, `jit` functions and PyNative gradients. `call_function` gets the function's name first."""

    def call_executor(run: Hook, executor: Any, /, *args: Any, **kwargs: Any) -> Any:
        return call_function(executor.fn.__name__, run, executor, *args, **kwargs)

    def make_gradient(make: Hook, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        run = make(operation, *args, **kwargs)
        return functools.partial(call_gradient, run) if operation.pynative_ else run

    intercept(undo, nn.Cell, "__call__", call_cell)
    intercept(undo, get_jit_executor(), "__call__", call_executor)
    for kind in (base._Grad, base.GradOperation):
        replace_attribute(undo, kind, "__call__", _InstanceHook(kind.__call__, make_gradient))


def intercept_tracing(undo: ExitStack, note: Callable[[str], None]) -> None:
    """Pass the capture mode to `note` before a function runs under `ms.jit` with "trace" or "bytecode"."""

    def enter(mode: str, run: Hook, /, *args: Any, **kwargs: Any) -> Any:
        note(mode)
        return run(*args, **kwargs)

    for name, module in sys.modules.copy().items():
        members = vars(module) if name.startswith("mindspore.") and name.endswith(TRACING_MODULES) else {}
        if "_jit_trace_begin" in members:
            intercept(undo, module, "_jit_trace_begin", functools.partial(enter, "trace"))
        if "PIJitCaptureContext" in members:
            intercept(undo, module.PIJitCaptureContext, "__enter__", functools.partial(enter, "bytecode"))


def intercept_reads(undo: ExitStack, read_value: Hook, read_array: Hook) -> None:
    """Intercept the methods that give a tensor's value to Python."""
    for name in (*SCALAR_READS, *TEXT_READS, *ARRAY_READS):
        if hasattr(Tensor, name):
            intercept(undo, Tensor, name, read_array if name in ARRAY_READS else read_value)


def intercept_iterators(undo: ExitStack, start: Hook, advance: Hook, note: Callable[[Tensor, Any], None]) -> None:
    """Intercept the constructor of dataset iterators, and their `__next__`. `note` gets a tensor and its array."""

    def convert(run: Hook, column: Any, /, *args: Any, **kwargs: Any) -> Any:
        converted = run(column, *args, **kwargs)
        if isinstance(converted, Tensor) and not column.type().is_python():
            note(converted, column.as_array())
        return converted

    intercept(undo, iterators.Iterator, "__init__", start)
    intercept(undo, iterators.Iterator, "__next__", advance)
    if hasattr(iterators, "_transform_md_to_tensor"):
        intercept(undo, iterators, "_transform_md_to_tensor", convert)


def leave_unstarted(iterator: Any, data: Any) -> None:
    """Let an iterator whose constructor is skipped answer `get_col_names`."""
    vars(iterator).update({"_col_names": None, "_Iterator__ori_dataset": data})


def is_first_call(cell: nn.Cell) -> bool:
    """Return whether a call is the first of a cell with parameters, which initializes them."""
    return not (cell._is_check_and_refresh or cell._init_flag) and bool(cell._params)


def list_abandoned_clones(parameters: Mapping[str, Parameter]) -> set[int]:
    """Return the ids of the results of `clone` that only their originals keep. The mapping must be a weak one."""
    originals = (getattr(item.param_info, "cloned_obj", []) for item in parameters.values())
    return {id(item) for clones in originals for item in clones if sys.getrefcount(item) <= ABANDONED_REFERENCES}


def list_abandoned_inputs(tensors: list[Tensor]) -> set[int]:
    """Return the ids of the results of `mutable`, as in a loss scaler, that only this list and MindSpore keep.

    MindSpore keeps such an input of the latest compiled call, which after a fast-forward is an early one.
    """
    limit = ABANDONED_REFERENCES + 1
    return {id(item) for item in tensors if vars(item).get(MUTABLE_ORIGIN) is item and sys.getrefcount(item) <= limit}


def get_operator_seeds() -> dict[Any, int]:
    """Return the table from which MindSpore derives the seed of each new random operator."""
    return sys.modules[set_seed.__module__]._KERNEL_SEED  # type: ignore[no-any-return]


def probe_interception() -> bool:
    """Return whether a gradient, its cell and the read of its result reach the hooks."""
    seen = []

    def note(kind: str) -> Hook:
        def hook(run: Hook, /, *args: Any, **kwargs: Any) -> Any:
            seen.append(kind)
            return run(*args, **kwargs)

        return hook

    cell = nn.Dense(1, 1)
    was_first = is_first_call(cell)
    with ExitStack() as undo:
        intercept_calls(undo, note("cell"), note("function"), note("gradient"))
        intercept_reads(undo, note("value"), note("array"))
        float(grad(cell)(Tensor([[1.0]])))
    names = iterators.Iterator.get_col_names.__code__.co_names
    has_attributes = {"_col_names", "_Iterator__ori_dataset"} <= set(names) and isinstance(get_operator_seeds(), dict)
    return has_attributes and was_first and not is_first_call(cell) and {"gradient", "cell", "value"} <= set(seen)
