"""Dynamic taint tracking: follows block outputs and parameters through the operators of uncompiled code.

Unlike the autograd tape, it also follows comparisons, integers and `stop_gradient`. A value *escapes* where it cannot
be followed: to NumPy or Python, into a shape, or into memory that other tensors may alias.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, TypeAlias

import mindspore as ms
from mindspore import Tensor

from workers.compute.internals import dispatch
from workers.numerics.placement import OutputId

Origin: TypeAlias = OutputId | str
"""An output of a call, or the name of a parameter."""
Origins: TypeAlias = frozenset[Origin]
SHAPE_READERS = "ZerosLike", "OnesLike", "FullLike", "EmptyLike", "NewZeros", "NewOnes", "NewFull", "NewEmpty", "typeof"
"""Prefixes of the operators that do not read the values of their first argument."""
SHAPE_WRITERS = "NonZero", "MaskedSelect", "Unique", "RepeatInterleaveTensor", "Bincount", "Range", "SequenceMask"
"""Prefixes of the operators whose output shape depends on the values."""


class FlowTracker:
    """Marks each tensor with its origins, under the key `label`. It follows the named `parameters`."""

    def __init__(self, parameters: Collection[str], label: str) -> None:
        self._parameters = parameters
        self._label = label
        self.escaped: set[Origin] = set()
        self.read: set[Origin] = set()
        """The origins of all operands."""
        self.saved: set[Origin] = set()
        """The origins of the operands that a backward pass may read."""
        self.may_branch = False
        """Whether Python has seen the value of any tensor, so that another batch may take another path."""
        self._interceptor = dispatch.Interceptor(self._follow)

    @contextmanager
    def following(self, is_enabled: bool = True) -> Iterator[None]:
        """Follow the operators within the context, or pause."""
        before = self._interceptor.switch(is_enabled)
        try:
            yield
        finally:
            self._interceptor.switch(before)

    def mark(self, tensors: Iterable[Tensor], origins: Origins) -> None:
        """Add origins to tensors. Parameters outlive the pass, and are their own origin."""
        if not origins:
            return
        for tensor in tensors:
            if tensor.param_info is None:
                dispatch.set_label(tensor, self._label, origins.union(dispatch.get_label(tensor, self._label)))

    def find_origins(self, tensors: Iterable[Tensor]) -> Origins:
        """Return everything from which the tensors were computed."""
        origins: set[Origin] = set()
        for tensor in tensors:
            if (info := tensor.param_info) is None:  # an operator gets a parameter as a plain Tensor
                origins.update(dispatch.get_label(tensor, self._label))
            elif info.name in self._parameters:
                origins.add(info.name)
        return frozenset(origins)

    def _follow(self, name: str, run: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        operands = list(_list_tensors(arguments))
        ignores_first = name == "__init__" or name.startswith(SHAPE_READERS)
        origins = self.find_origins(operands[1:] if ignores_first else operands)
        self.read |= origins
        if not _is_training_batch_norm(name, arguments):
            self.saved |= origins
        self.may_branch |= _reaches_python(name)
        result = run()
        if not origins:
            return result
        escapes = _reaches_python(name) or dispatch.writes_in_place(name, arguments) or _may_be_size(result)
        if escapes:
            self.escaped |= origins
            return result
        result = dispatch.make_traceable(result, operands)
        self.mark(_list_tensors(arguments[0] if name == "__init__" else result), origins)
        return result


@cache
def _reaches_python(name: str) -> bool:
    return name in dispatch.HOST_READERS or name.startswith(SHAPE_WRITERS)


def _may_be_size(result: Any) -> bool:
    """Return whether a result is an integer scalar. MindSpore converts one to a size without a visible operator."""
    return isinstance(result, Tensor) and result.ndim == 0 and result.dtype in ms.dtype.int_type


def _is_training_batch_norm(name: str, arguments: tuple[Any, ...]) -> bool:
    """Return whether this is batch normalization in training mode, whose gradient reads no moving statistics."""
    return name.startswith("BatchNorm") and any(getattr(item, "is_training", item) is True for item in arguments)


def _list_tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _list_tensors(item)
    elif isinstance(value, slice):
        yield from _list_tensors((value.start, value.stop, value.step))
