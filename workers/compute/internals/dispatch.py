"""Interception of each use of a tensor in PyNative mode, through MindSpore's private operator dispatch."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import mindspore as ms
from mindspore import Tensor

from workers.common.errors import ProgramError
from workers.compute.internals.autograd import UNSUPPORTED, Alias, get_address

try:
    from mindspore import MsDispatchMode
    from mindspore._c_expression import _DispatchGuardStack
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


class Interceptor(MsDispatchMode):  # type: ignore[misc]
    """Routes each uncompiled use of a tensor through `handle`, which gets its name, its function and its arguments."""

    def __init__(self, handle: Callable[[str, Callable[[], Any], tuple[Any, ...]], Any]) -> None:
        self._handle = handle
        self._depth = 0
        self._replaced: list[tuple[type, str, Any]] = []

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
                if original is None:
                    delattr(owner, name)
                else:
                    setattr(owner, name, original)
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
    is_view = get_address(result) in map(get_address, operands)
    return Alias.apply(Contiguous()(result) if is_view else result)


def writes_in_place(name: str, arguments: Sequence[Any]) -> bool:
    """Return whether an intercepted call modifies one of its operands."""
    is_marked = isinstance(arguments[0], ms.ops.Primitive) and "side_effect_mem" in arguments[0].attrs
    return is_marked or name in WRITERS or name.startswith(("Inplace", "Assign"))


def probe_dispatch() -> bool:
    """Return whether an operator and a read by Python are both intercepted."""
    x = Tensor([1.0])
    names: list[str] = []

    def note(name: str, run: Callable[[], Any], arguments: tuple[Any, ...]) -> Any:
        names.append(name)
        return run()

    interceptor = Interceptor(note)
    interceptor.switch(True)
    try:
        ms.ops.sin(x).asnumpy()
    finally:
        interceptor.switch(False)
    return {"Sin", "asnumpy"} <= set(names)
