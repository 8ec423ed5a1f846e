"""Interception of the lookups in MindSpore's cache of compiled graphs, and compilation without a run."""

import contextlib
import functools
import inspect
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any, Protocol
from unittest.mock import patch

import mindspore as ms
from mindspore import _c_expression, nn

from workers.compute.internals.cells import list_state_attributes
from workers.compute.internals.compiler import COMPILERS

TRACING_MODULES = ("jit_trace", "pijit_context")
"""The modules of the capture modes "trace" and "bytecode", which compile a function while they run it."""
_api: Any = sys.modules[ms.jit.__module__]  # its name differs between versions, as does that of the class
_jit_executor: Any = getattr(_api, "_JitExecutor", None) or getattr(_api, "_MindsporeFunctionExecutor", None)
_is_probing = threading.Event()


@dataclass(frozen=True, slots=True)
class Lookup:
    """A call that needs a graph: of a cell in graph mode, or of a function or method under `ms.jit`."""

    owner: Any
    """The cell, or the object of a method."""
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    function: Any = None
    """The function inside `ms.jit`."""
    decorated_at: int = 0
    """Distinguishes two applications of `ms.jit` to one function."""
    records_gradients: bool = False


class Observer(Protocol):
    """Receives the lookups of the main thread."""

    def observe_compilation(self, lookup: Lookup, key: str) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a missing graph is compiled."""

    def observe_use(self, key: str) -> None:
        """Note that a graph is about to run."""

    def observe_jit_run(self, lookup: Lookup, key: str) -> contextlib.AbstractContextManager[None]:
        """Return the context in which the graph of a `@jit` function runs."""

    def observe_skipped_run(self, key: str) -> None:
        """Note that a `@jit` function was compiled within `skipping_run`."""


class _Compiled(BaseException):
    """Leaves a call after its graph has been compiled, and before it runs."""


class GraphCache:
    """The hooks around MindSpore's compilers."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._lookups: list[Lookup] = []
        self._skips_run = False
        self._jit_calls: list[contextlib.ExitStack] = []

    def install(self) -> None:
        """Observe all lookups from now on."""
        list_state_attributes()  # it reads the bytecode of the original `Cell.compile` once
        nn.Cell.compile = self._wrap_lookup(nn.Cell.compile, _describe_cell_call)
        _jit_executor.compile = self._wrap_lookup(_jit_executor.compile, _describe_jit_call)
        _jit_executor.__call__ = self._wrap_jit_call(_jit_executor.__call__)
        for compiler in (getattr(_c_expression, name) for name in COMPILERS if hasattr(_c_expression, name)):
            compiler.compile = self._wrap_compiler(compiler.compile)

    def _wrap_jit_call(self, call: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(call)
        def observed(executor: Any, /, *args: Any, **kwargs: Any) -> Any:
            if not _is_observed():
                return call(executor, *args, **kwargs)
            with contextlib.ExitStack() as stack:
                self._jit_calls.append(stack)
                stack.callback(self._jit_calls.pop)
                return call(executor, *args, **kwargs)

        return observed

    def _wrap_lookup(self, look_up: Callable[..., Any], describe: Callable[..., Lookup]) -> Callable[..., Any]:
        @functools.wraps(look_up)
        def observed(subject: Any, /, *args: Any, **kwargs: Any) -> Any:
            if not _is_observed():
                return look_up(subject, *args, **kwargs)
            self._lookups.append(describe(subject, args, kwargs))
            try:
                key = look_up(subject, *args, **kwargs)
            finally:
                lookup = self._lookups.pop()
            self._observer.observe_use(key or subject.current_phase)
            is_jit_call = lookup.function is not None and bool(self._jit_calls)
            if self._skips_run and not self._lookups:
                if is_jit_call:
                    self._observer.observe_skipped_run(key)
                raise _Compiled
            if is_jit_call:
                self._jit_calls[-1].enter_context(self._observer.observe_jit_run(lookup, key))
            return key

        return observed

    def _wrap_compiler(self, compile_graph: Callable[..., Any]) -> Callable[..., Any]:
        def observed(compiler: Any, source: Any, inputs: Any, keywords: Any, key: str, *options: Any) -> Any:
            context: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
            if _is_observed() and len(self._lookups) == 1:  # a nested compilation is part of the outer one
                context = self._observer.observe_compilation(_keep_mutable(self._lookups[0], inputs), key)
            with context:
                return compile_graph(compiler, source, inputs, keywords, key, *options)

        return observed

    @contextlib.contextmanager
    def skipping_run(self, *, records_gradients: bool) -> Iterator[None]:
        """End the enclosed call once its graph is in the cache."""
        executor = _api._pynative_executor
        earlier_flag = executor.grad_flag()
        executor.set_grad_flag(records_gradients)
        self._skips_run = True
        try:
            with contextlib.suppress(_Compiled):
                yield
        finally:
            self._skips_run = False
            executor.set_grad_flag(earlier_flag)
            if hasattr(executor, "set_jit_compile_status"):  # in MindSpore 2.7, the call that was left resets it
                executor.set_jit_compile_status(False, "")


def _is_observed() -> bool:
    return threading.get_ident() == threading.main_thread().ident and not _is_probing.is_set()


def get_jit_executor() -> Any:
    """Return the class whose `compile` method returns the key of a `@jit` function's graph."""
    return _jit_executor


def list_jit_parameters(key: str) -> list[ms.Parameter]:
    """Return the parameters that a `@jit` function's graph uses, or none if the graph has been deleted."""
    compilers = (getattr(_c_expression, name).get_instance() for name in COMPILERS if hasattr(_c_expression, name))
    found: dict[str, Any] = next((compiler.get_params(key) for compiler in compilers if compiler.has_compiled(key)), {})
    return [item for item in found.values() if isinstance(item, ms.Parameter)]


def discard_jit_graphs(parameters: Iterable[ms.Parameter]) -> None:
    """Make each `@jit` function that has used one of these parameters compile again at its next call."""
    identities = set(map(id, parameters))
    for key in [*_api.ms_compile_cache]:
        if not identities.isdisjoint(map(id, list_jit_parameters(key))):
            _api.ms_compile_cache.discard(key)


@functools.cache
def keeps_first_memory() -> bool:
    """Return whether a `@jit` function that has run ignores `set_data`, with this MindSpore version and device."""
    value = ms.Parameter(ms.Tensor([1.0]), "muster_probe")

    def scale(factor: ms.Tensor) -> ms.Tensor:
        return factor * value

    compiled = ms.jit(scale)
    _is_probing.set()
    try:
        compiled(ms.Tensor([1.0])).asnumpy()
        value.set_data(ms.Tensor([2.0]))
        return bool(compiled(ms.Tensor([1.0])).asnumpy()[0] == 1)
    finally:
        _is_probing.clear()


def _describe_cell_call(cell: nn.Cell, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Lookup:
    return Lookup(cell, args, kwargs)


def _describe_jit_call(executor: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Lookup:
    records_gradients = _api._pynative_executor.requires_grad()
    return Lookup(executor.obj, args[1:], kwargs, executor.fn, executor._create_time, records_gradients)


def _keep_mutable(lookup: Lookup, inputs: Iterable[Any]) -> Lookup:
    """Mark the containers that MindSpore has made mutable because their tensors have gradients."""
    if not lookup.records_gradients:
        return lookup
    args = (
        ms.mutable(given) if type(given) in (tuple, list, dict) and hasattr(compiled, "__ms_mutable__") else given
        for given, compiled in zip(lookup.args, inputs, strict=False)
    )
    return replace(lookup, args=tuple(args))


def find_jit_wrapper(lookup: Lookup, objects: Iterable[Any]) -> Any:
    """Return the decorated function that repeats a lookup, from `objects` or from its class or module; else None."""
    function = lookup.function
    if getattr(function, "amp_strategy", None) is not None:  # it comes from the cells that enclose the first call
        return None
    namespaces = [function.__globals__, *map(vars, type(lookup.owner).__mro__)]
    for item in (*(namespace.get(function.__name__) for namespace in namespaces), *objects):
        is_wrapper = type(item) is FunctionType and vars(item).get("__wrapped__") is function
        if is_wrapper and inspect.getclosurevars(item).nonlocals.get("hash_obj") == lookup.decorated_at:
            return item
    return None


def is_jit_wrapper(item: Any) -> bool:
    """Return whether this is a result of `ms.jit`."""
    return type(item) is FunctionType and "__wrapped_by_jit__" in vars(item)


def is_traced(item: Any) -> bool:
    """Return whether this is a result of `ms.jit` whose compilations cannot be observed."""
    return is_jit_wrapper(item) and item.__globals__["__name__"].endswith(TRACING_MODULES)


def probe_lookup() -> bool:
    """Return whether the lookup of a call leads back to the decorated function."""
    lookups = []

    def look_up(executor: Any, *args: Any, **kwargs: Any) -> None:
        lookups.append(_describe_jit_call(executor, args, kwargs))
        raise _Compiled

    wrapper = ms.jit(lambda value: value)
    with patch.object(_jit_executor, "compile", look_up), contextlib.suppress(_Compiled):
        wrapper(1)
    return is_jit_wrapper(wrapper) and lookups[0].args == (1,) and find_jit_wrapper(lookups[0], [wrapper]) is wrapper
