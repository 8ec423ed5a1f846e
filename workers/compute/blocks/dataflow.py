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
        self.escaped = set[Origin]()
        self.read = set[Origin]()
        """The origins of all operands."""
        self.saved = set[Origin]()
        """Those among them that a backward pass may read."""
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
        for tensor in tensors if origins else ():
            if tensor.param_info is None:
                dispatch.set_label(tensor, self._label, origins.union(dispatch.get_label(tensor, self._label)))

    def find_origins(self, tensors: Iterable[Tensor]) -> Origins:
        """Return everything from which the tensors were computed."""
        found = set[Origin]()
        for tensor in tensors:
            if (info := tensor.param_info) is None:  # an operator gets a parameter as a plain Tensor
                found.update(dispatch.get_label(tensor, self._label))
            elif info.name in self._parameters:
                found.add(info.name)
        return frozenset(found)

    def _follow(self, name: str, run: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        operands = list(_list_tensors(arguments))
        origins = self.find_origins(operands[name == "__init__" or name.startswith(SHAPE_READERS) :])
        self.read |= origins
        if not _is_training_batch_norm(name, arguments):
            self.saved |= origins
        self.may_branch |= _reaches_python(name)
        result = run()
        if not origins:
            return result
        if _reaches_python(name) or dispatch.writes_in_place(name, arguments) or _may_be_size(result):
            self.escaped |= origins
            return result
        result = dispatch.make_traceable(result, operands)
        self.mark(_list_tensors(arguments[0] if name == "__init__" else result), origins)
        return result


@cache
def _reaches_python(name: str) -> bool:
    return name in dispatch.HOST_READERS or name.startswith(SHAPE_WRITERS)


def _may_be_size(result: Any) -> bool:
    """MindSpore converts a tensor that stands for a Python integer before the operator is dispatched."""
    return isinstance(result, Tensor) and result.ndim == 0 and result.dtype in ms.dtype.int_type


def _is_training_batch_norm(name: str, arguments: tuple[Any, ...]) -> bool:
    """Its gradient depends on the statistics of the batch, and not on the moving ones."""
    return name.startswith("BatchNorm") and any(getattr(item, "is_training", item) is True for item in arguments)


def _list_tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _list_tensors(item)
    elif isinstance(value, slice):
        yield from _list_tensors((value.start, value.stop, value.step))
