"""MindSpore's private autograd and JIT interfaces, confined to this module and checked by `check_autograd`."""

import inspect
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Never
from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.blocks.trees import flatten, unflatten
from workers.compute.device.arrays import Value, make_tensor, share_memory, to_host, to_numpy_type, view_tensor
from workers.compute.optimizers.eager.update import without_jit

CAN_TRACK_INTEGERS = ms.__version__.startswith("2.10.")
"""Later releases refuse it. Their integer inputs stay constants, which costs memory for cached backward kernels."""
UNSUPPORTED = Reason.of("blocks_mindspore", version=ms.__version__)
try:
    from mindspore import _Function
    from mindspore._c_expression import TensorPy, _DispatchGuardStack, run_backward
    from mindspore._c_expression.amp import get_curr_amp_strategy
    from mindspore.graph._parse import resources
    from mindspore.graph.api import _JitExecutor, _pynative_executor
    from mindspore.ops.auto_generate import Contiguous
    from mindspore.ops.auto_generate.pyboost_inner_prim import concat_impl, meshgrid_impl, stack_ext_impl
except ImportError as error:
    raise ProgramError(UNSUPPORTED) from error


HOST_READERS = "asnumpy", "_item", "_tolist", "get_bytes", "__getstate__", "to_dlpack", "storage", "untyped_storage"
"""The methods through which Python gets the values of a tensor."""
WRITERS = "__setitem__", "assign_value_cpp", "_update_data", "set_"
UNDISPATCHED = (
    *((Tensor, name) for name in (*HOST_READERS, *WRITERS, "__getitem__", "__init__", "data")),
    *((type(operator), "__call__") for operator in (concat_impl, meshgrid_impl, stack_ext_impl)),
)
"""The ways to use a tensor that bypass MindSpore's operator dispatch."""


class Interceptor(ms.MsDispatchMode):  # type: ignore[misc]
    """Routes each uncompiled use of a tensor through `handle`, which gets its name, its function and its arguments."""

    def __init__(self, handle: Callable[[str, Callable[[], Any], tuple[Any, ...]], Any]) -> None:
        self._handle, self._depth = handle, 0
        self._replaced = list[tuple[type, str, Any]]()

    def __ms_dispatch__(self, func: Any, args: tuple[Any, ...], kwargs: Any = None) -> Any:
        return self._handle(func.name, partial(func, *args), args)

    def switch(self, is_on: bool) -> bool:
        """Start or stop, and return whether it was on."""
        was_on = bool(self._replaced)
        if is_on and not was_on:
            self._depth = _DispatchGuardStack.depth()
            self._replaced = [(owner, name, vars(owner).get(name)) for owner, name in UNDISPATCHED]
            for owner, name in UNDISPATCHED:
                setattr(owner, name, self._wrap(name, getattr(owner, name)))
            _DispatchGuardStack.push(self)
        elif was_on and not is_on:
            while _DispatchGuardStack.depth() > self._depth:  # an operator that raises leaves one more entry
                _DispatchGuardStack.pop()
            while self._replaced:
                owner, name, original = self._replaced.pop()
                delattr(owner, name) if original is None else setattr(owner, name, original)
        return was_on

    def _wrap(self, name: str, original: Any) -> Any:
        if name == "data":
            return property(self._wrap("alias", original.__get__), self._wrap("set_", original.__set__))
        return lambda *args, **kwargs: self._handle(name, partial(original, *args, **kwargs), (*args, *kwargs.values()))


def set_label(tensor: Tensor, key: str, value: frozenset[Any]) -> None:
    """Attach a value to a tensor. An attribute would be lost, because an operator may wrap its result again."""
    tensor._set_user_data(key, value)


def get_label(tensor: Tensor, key: str) -> frozenset[Any]:
    """Return what `set_label` has attached."""
    return tensor._get_user_data(key) or frozenset()


def make_traceable(result: Any, operands: Sequence[Tensor]) -> Any:
    """Return equal tensors with which later operators are dispatched, and get their labels.

    An operator gets a view without its labels, and may skip the dispatch for the asynchronous result of another.
    """
    if type(result) in (tuple, list):
        return type(result)(make_traceable(item, operands) for item in result)
    if not isinstance(result, Tensor) or any(result is item for item in operands):
        return result
    return Alias.apply(Contiguous()(result) if _get_address(result) in map(_get_address, operands) else result)


def writes_in_place(name: str, arguments: Sequence[Any]) -> bool:
    """Return whether an intercepted call modifies one of its operands."""
    is_marked = isinstance(arguments[0], ms.ops.Primitive) and "side_effect_mem" in arguments[0].attrs
    return is_marked or name in WRITERS or name.startswith(("Inplace", "Assign"))


@contextmanager
def copying_saved(parameters: Sequence[Parameter]) -> Iterator[None]:
    """Make the tape save copies of these parameters, and of their views, instead of referring to their memory."""

    def pack(tensor: Tensor) -> Tensor:
        is_shared = _get_address(tensor) in map(_get_address, parameters)  # `set_data` moves a parameter
        return make_tensor(view_tensor(share_memory(tensor)).copy()) if is_shared else tensor

    with ms.saved_tensors_hooks(pack, lambda tensor: tensor):
        yield


def _get_address(tensor: Tensor) -> int:
    return int(TensorPy.untyped_storage(tensor).data_ptr())  # the method of Tensor may be intercepted


class Alias(_Function):  # type: ignore[misc]
    """A zero-copy identity. User code gets aliases, because MindSpore refuses item assignment to a leaf."""

    @staticmethod
    def forward(ctx: Any, leaf: Tensor) -> Tensor:
        """Return a tensor with the leaf's memory."""
        ctx.needs_input_grad = (True,)  # MindSpore never frees this tuple, so all calls share one
        return share_memory(leaf)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        """Return the gradient."""
        return gradient


class CustomGradient(_Function):  # type: ignore[misc]
    """Runs a cell that defines `bprop`. MindSpore's own support works only within `mindspore.grad`."""

    @staticmethod
    def forward(ctx: Any, call: tuple[nn.Cell, Sequence[Any]], *tensors: Tensor) -> Any:
        """Run `construct`. `tensors` are those among the arguments, followed by the cell's `internal_params`."""
        ctx.cell, ctx.args = call
        ctx.needs_input_grad = _intern(ctx.needs_input_grad)
        outputs, ctx.tree = flatten(ctx.cell.construct(*ctx.args))
        ctx.outputs = [share_memory(item) for item in outputs]
        return unflatten(ctx.tree, map(share_memory, outputs))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        """Run `bprop`."""
        found = ctx.cell.bprop(*ctx.args, unflatten(ctx.tree, ctx.outputs), unflatten(ctx.tree, gradients))
        weights = getattr(ctx.cell, "internal_params", ())
        found, of_weights = found if weights else (found, {})
        pairs = zip(ctx.args, (found,) if isinstance(found, Tensor) else found, strict=False)
        of_args = [x for arg, each in pairs if (n := len(flatten(arg)[0])) for x in flatten(each)[0] or [None] * n]
        return None, *of_args, *(of_weights[item] for item in weights)


@cache
def _intern(flags: tuple[bool, ...]) -> tuple[bool, ...]:
    return flags


def _call_custom_bprop(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
    (bound := inspect.signature(cell.construct).bind(*args, **kwargs)).apply_defaults()
    return CustomGradient.apply((cell, bound.args), *flatten(bound.args)[0], *getattr(cell, "internal_params", ()))


class Graph:
    """A function compiled for its example arguments. While the tape records, a run saves its activations."""

    def __init__(self, function: Callable[..., Any], examples: Sequence[Tensor]) -> None:
        function.amp_strategy = get_curr_amp_strategy()  # type: ignore[attr-defined]
        self._compiler = _JitExecutor(function, time.time_ns())
        _pynative_executor.set_jit_compile_phase("")
        with patch.dict(resources.parse_augassign_object_map, {} if _adds_in_place() else resources.parse_object_map):
            self._phase = self._compiler.compile(function.__name__, *examples)
        self.executor = self._compiler._graph_executor

    def __call__(self, *tensors: Tensor) -> Any:
        """Run the graph."""
        _pynative_executor.set_jit_compile_phase(self._phase)
        return _pynative_executor.grad_jit(*tensors)

    def serialize(self, kind: str) -> bytes:
        """Return the forward graph as "anf_ir", which omits branches, or as "mind_ir"."""
        return bytes(self.executor.get_func_graph_proto(self._phase, kind, True))


@cache
def _adds_in_place() -> bool:
    """Return whether `+=` modifies a tensor in PyNative mode. It does not on CPUs, but by default the compiler does."""
    total = first = Tensor([0.0])
    total += first
    return total is first


@contextmanager
def running_eagerly(*, records: bool) -> Iterator[None]:
    """Run user code in the context, on the tape if it `records`.

    `@jit` is off, because such a graph would keep the memory that its parameters had during the trace.
    """
    _pynative_executor.grad = _refuse_nested_gradient
    custom, nn.Cell._call_custom_bprop = nn.Cell._call_custom_bprop, _call_custom_bprop
    try:
        with without_jit(), recording(records):
            yield
    finally:
        nn.Cell._call_custom_bprop = custom
        del _pynative_executor.grad


@contextmanager
def replacing_recompute(mark: Callable[[Any], None]) -> Iterator[None]:
    """Make `mindspore.recompute` a plain call after `mark`. Its own backward pass needs `mindspore.grad`."""

    def call(function: Any, /, *args: Any, save_rng_state: bool = True, **kwargs: Any) -> Any:
        mark(function)
        return function(*args, **kwargs)

    with patch.multiple(
        sys.modules[ms.recompute.__module__],
        # MindSpore's containers pass this name to isinstance.
        _RecomputeCell=type("RecomputeCall", (), {"__new__": lambda _, cell: partial(call, cell)}),
        recompute_without_reentrant=lambda function, *args, **kwargs: call(function, *args[3:], **kwargs),
    ):
        yield


@contextmanager
def without_gradients() -> Iterator[None]:
    """Pause the tape, and stop `mindspore.grad` before it changes the state of MindSpore's autograd engine."""
    with recording(False), patch.object(_pynative_executor, "check_run", _refuse_nested_gradient):
        yield


@contextmanager
def noting_assignments(note: Callable[[Tensor], None]) -> Iterator[None]:
    """Pass the target of `ops.assign`, `assign_add` and `assign_sub` to `note` before it is written."""

    def wrap(run: Callable[..., Any]) -> Callable[..., Any]:
        def assign(primitive: Any, variable: Tensor, *args: Any, **kwargs: Any) -> Any:
            note(variable)
            return run(primitive, variable, *args, **kwargs)

        return assign

    originals = {kind: kind.__call__ for kind in (ops.Assign, ops.AssignAdd, ops.AssignSub)}
    try:
        for kind, run in originals.items():
            kind.__call__ = wrap(run)
        yield
    finally:
        for kind, run in originals.items():
            kind.__call__ = run


def _refuse_nested_gradient(*args: Any, **kwargs: Any) -> Never:
    raise ProgramError(Reason.of("blocks_nested_gradient"))


@contextmanager
def recording(is_enabled: bool) -> Iterator[None]:
    """Pause the tape within the context unless `is_enabled`."""
    flag = _pynative_executor.grad_flag()
    _pynative_executor.set_grad_flag(is_enabled)
    try:
        yield
    finally:
        _pynative_executor.set_grad_flag(flag)


def is_recording() -> bool:
    """Return whether operators are recorded on the tape."""
    return bool(_pynative_executor.requires_grad())


def is_forward() -> bool:
    """Return whether the tape is on, even if user code has paused it."""
    return bool(_pynative_executor.grad_flag())


def is_autocasting() -> bool:
    """Return whether automatic mixed precision is active."""
    return get_curr_amp_strategy() is not None


def track(tensor: Tensor, is_tracked: bool = True) -> Tensor:
    """Make a tensor a leaf of the tape, and return it. MindSpore 2.11 refuses that for integers and Booleans."""
    if tensor._requires_grad != is_tracked and (not is_tracked or _can_track(tensor)):
        tensor._requires_grad = is_tracked
    return tensor


def make_input(array: Value, is_tracked: bool = False) -> Tensor:
    """Return a tensor that aliases an array whose values change between passes.

    MindSpore treats a tensor that was never tracked as a constant, and caches a backward kernel for each of its values.
    """
    return track(track(make_tensor(array)), is_tracked)


def _can_track(tensor: Tensor) -> bool:
    return CAN_TRACK_INTEGERS or to_numpy_type(tensor.dtype).kind not in "biu"


def set_trained(parameter: Parameter, is_trained: bool) -> None:
    """Record whether a parameter is trained. The trace tracks frozen ones too, which sets their `requires_grad`."""
    parameter.requires_grad = parameter.muster_trained = is_trained


def needs_gradient(source: Any) -> bool:
    """Return whether a parameter is trained, or whether a variable depends on one that is."""
    return bool(getattr(source, "muster_trained", source.requires_grad))


def get_node(tensor: Tensor) -> tuple[int, object]:
    """Return the id of a tensor's node on the tape, or 0, and an object that keeps the id valid."""
    node = tensor._grad_node if tensor._requires_grad else None
    return (0 if node is None else node._unique_id()), node


def find_leaves(tensor: Tensor) -> dict[int, str]:
    """Return the leaves from which a tensor was computed: the names of their nodes by id."""
    leaves, seen, pending = {}, set[int](), [tensor._grad_node if tensor._requires_grad else None]
    while pending:
        node = pending.pop()
        if node is not None and (key := node._unique_id()) not in seen:
            seen.add(key)
            if node.is_leaf():
                leaves[key] = node.name()
            pending += [edge[0] for edge in node.next_functions]
    return leaves


def backpropagate(
    seeds: Sequence[tuple[Tensor, Value]], leaves: Sequence[Tensor], *, keeps_tape: bool
) -> list[Value | None]:
    """Return the gradients of `leaves`, given those of some outputs."""
    outputs, gradients = tuple(tensor for tensor, _ in seeds), tuple(make_tensor(array) for _, array in seeds)
    found = run_backward(
        outputs, gradients, keeps_tape, False, tuple(leaves), allow_unreachable=True, accumulate_grad=False
    )
    return [None if gradient is None else view_tensor(gradient) for gradient in found]


def clear_shape_cache() -> None:
    """Free the shapes that many uncompiled operators cache per tensor. Call it while no tape is in use.

    MindSpore clears this cache within `mindspore.grad`, which `backpropagate` bypasses.
    """
    ms.grad(lambda x: x)(Tensor(0.0))


def rebind(parameter: Parameter, memory: Tensor) -> None:
    """Make a parameter alias another tensor's memory. It stays the same leaf of the tape."""
    parameter._update_data(memory)


def get_version(tensor: Tensor) -> int:
    """Return a counter that in-place operators increment."""
    return int(tensor._version)


def check_autograd() -> None:
    """Raise ProgramError unless the private interfaces differentiate x * w[ids] correctly after w is rebound."""
    try:
        weight, x = Parameter(Tensor([1.0, 1.0]), "w"), track(Tensor([2.0]))
        ids = make_input(np.ones(1, np.int32))
        rebind(weight, Tensor([5.0, 3.0]))
        with running_eagerly(records=True):
            y = Alias.apply(x) * ops.gather(weight, ids, 0)
        leaves = find_leaves(y)
        gradients = backpropagate([(y, np.ones(1, np.float32))], [x, weight], keeps_tape=False)
        values = [None if item is None else to_host(item).tolist() for item in gradients]
        is_correct = values == [[3], [0, 2]] and leaves.keys() == {get_node(x)[0], get_node(weight)[0]}
    except (AttributeError, RuntimeError, TypeError) as error:
        raise ProgramError(UNSUPPORTED) from error
    if not is_correct:
        raise ProgramError(UNSUPPORTED)
