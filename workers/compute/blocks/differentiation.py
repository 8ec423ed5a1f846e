"""Differentiation of uncompiled code on MindSpore's autograd tape, with Muster's arrays as inputs and gradients."""

import dis
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial
from itertools import pairwise
from types import CodeType, SimpleNamespace
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, nn

from workers.compute.blocks.trees import flatten, unflatten
from workers.compute.device.arrays import Value, make_tensor, view_tensor
from workers.compute.internals import autograd
from workers.compute.internals.runtime import share_memory
from workers.compute.optimizers.eager.update import without_jit

Packer = Callable[[Tensor], Callable[[], Tensor] | None]
"""Returns a function that gives the backward pass a saved tensor's values, or None to save the tensor itself."""
INTROSPECTION = frozenset({"locals", "vars", "eval", "exec", "f_locals"})
_packers: list[Packer] = []


@contextmanager
def running_eagerly(*, records: bool) -> Iterator[None]:
    """Run user code in the context, on the tape if it `records`.

    `@jit` is off, because such a graph would keep the memory that its parameters had during the trace.
    """
    with autograd.refusing_grad(), calling_custom_gradients(), without_jit(), autograd.recording(records):
        yield


def calling_custom_gradients() -> AbstractContextManager[None]:
    """Return a context in which the tape can differentiate the cells that define `bprop`."""
    return autograd.replacing_bprop_call(_call_custom_bprop)


@contextmanager
def replacing_saved(pack: Packer) -> Iterator[None]:
    """Let `pack` replace the tensors that the tape saves. Unlike with MindSpore's hooks, outer contexts still apply."""
    _packers.append(pack)
    try:
        with ms.saved_tensors_hooks(_pack, _unpack):
            yield
    finally:
        _packers.pop()


def _pack(tensor: Tensor) -> Any:
    for pack in _packers:
        if restore := pack(tensor):
            return restore
    return tensor


def _unpack(packed: Any) -> Tensor:
    return packed if isinstance(packed, Tensor) else packed()


def copying_saved(parameters: Sequence[Parameter]) -> AbstractContextManager[None]:
    """Make the tape save copies of these parameters, and of their views, instead of referring to their memory."""

    def pack(tensor: Tensor) -> Callable[[], Tensor] | None:
        addresses = map(autograd.get_address, parameters)  # `set_data` moves a parameter
        is_shared = autograd.get_address(tensor) in addresses
        return partial(make_tensor, view_tensor(share_memory(tensor)).copy()) if is_shared else None

    return replacing_saved(pack)


def make_input(array: Value, is_tracked: bool = False) -> Tensor:
    """Return a tensor that aliases an array whose values change between passes.

    MindSpore treats a tensor that was never tracked as a constant, and caches a backward kernel for each of its values.
    """
    return autograd.track(autograd.track(make_tensor(array)), is_tracked)


def backpropagate(
    seeds: Sequence[tuple[Tensor, Value]], leaves: Sequence[Tensor], *, keeps_tape: bool
) -> list[Value | None]:
    """Return the gradients of `leaves`, given those of some outputs."""
    outputs = tuple(tensor for tensor, _ in seeds)
    gradients = tuple(make_tensor(array) for _, array in seeds)
    found = autograd.differentiate(outputs, gradients, tuple(leaves), keeps_tape)
    return [None if gradient is None else view_tensor(gradient) for gradient in found]


def clear_shape_cache() -> None:
    """Free the shapes that many uncompiled operators cache per tensor. Call it while no tape is in use.

    MindSpore clears this cache within `mindspore.grad`, which `backpropagate` bypasses.
    """
    ms.grad(lambda x: x)(Tensor(0.0))


class CustomGradient(autograd.Function):  # type: ignore[misc]
    """Runs a cell that defines `bprop`. MindSpore's own support works only within `mindspore.grad`."""

    @staticmethod
    def forward(ctx: Any, call: tuple[nn.Cell, Sequence[Any]], *tensors: Tensor) -> Any:
        """Run `construct`. `tensors` are those among the arguments, followed by the cell's `internal_params`."""
        ctx.cell, args = call
        ctx.needs_input_grad = _intern(ctx.needs_input_grad)
        outputs, ctx.tree = flatten(ctx.cell.construct(*args))
        ctx.counts = [len(flatten(arg)[0]) for arg in args]
        ctx.saved = _drop_unread(ctx.cell.bprop, [*args, unflatten(ctx.tree, map(share_memory, outputs))])
        return unflatten(ctx.tree, map(share_memory, outputs))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        """Run `bprop`."""
        returned = ctx.cell.bprop(*ctx.saved, unflatten(ctx.tree, gradients))
        weights = getattr(ctx.cell, "internal_params", ())
        by_argument, by_weight = returned if weights else (returned, {})
        if isinstance(by_argument, Tensor):
            by_argument = (by_argument,)
        input_gradients: list[Tensor | None] = []
        for count, gradient in zip(ctx.counts, by_argument, strict=False):
            if count:  # the argument has tensors
                input_gradients += flatten(gradient)[0] or [None] * count
        return None, *input_gradients, *(by_weight[item] for item in weights)


def _drop_unread(bprop: Any, values: Sequence[Any]) -> Sequence[Any]:
    """Return the inputs and the output for `bprop`. As in a graph, a tensor whose values it ignores is not kept."""
    code = getattr(bprop, "__code__", None)
    if code is None or not inspect.ismethod(bprop):
        return values
    if code.co_argcount != len(values) + 2:  # `self`, the values and the output's gradient
        return values
    read = _list_read_variables(code)
    return [
        SimpleNamespace(shape=value.shape, dtype=value.dtype)
        if isinstance(value, Tensor) and name not in read
        else value
        for name, value in zip(code.co_varnames[1:], values, strict=False)
    ]


@cache
def _list_read_variables(code: CodeType) -> frozenset[str]:
    """Return the local variables of which a function may use more than `shape` and `dtype`."""
    if not INTROSPECTION.isdisjoint(code.co_names):
        return frozenset(code.co_varnames)
    read = set(code.co_cellvars)
    for access, following in pairwise(dis.get_instructions(code)):
        if access.opcode in dis.haslocal:
            names = access.argval if isinstance(access.argval, tuple) else (access.argval,)  # Python 3.13 fuses loads
            is_metadata = following.opname == "LOAD_ATTR" and following.argval in ("shape", "dtype")
            read.update(names[:-1] if is_metadata else names)
    return frozenset(read)


@cache
def _intern(flags: tuple[bool, ...]) -> tuple[bool, ...]:
    return flags


def _call_custom_bprop(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
    bound = inspect.signature(cell.construct).bind(*args, **kwargs)
    bound.apply_defaults()
    return CustomGradient.apply((cell, bound.args), *flatten(bound.args)[0], *getattr(cell, "internal_params", ()))
