"""A copy of an elastic script's initial weights, for `on_train_begin` on a rank that takes over the callbacks.

That method may evaluate, save or copy the weights, and the callbacks' stored state has only what has changed after it.
"""

import io
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from mindspore import Parameter, Tensor, train

from workers.compute.device.arrays import copy_tensor
from workers.compute.elastic.callbacks import CallbackLoop
from workers.compute.internals import training_loop
from workers.compute.rng.dropout import KEY_PREFIX
from workers.compute.script.cells import to_array
from workers.numerics.state import Array


class InitialWeights:
    """Create it before the first step. It copies nothing unless one of the user's callbacks has `on_train_begin`."""

    def __init__(self, loop: CallbackLoop, spool: Callable[[Sequence[memoryview]], io.BufferedIOBase]) -> None:
        cell = training_loop.get_train_network(loop.call.model)
        found = cell.get_parameters() if any(map(_has_begin, loop.custom)) else ()
        self._parameters = [item for item in found if not item.name.startswith(KEY_PREFIX)]
        self._file = spool([_view_bytes(to_array(item)) for item in self._parameters])

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Give the parameters their initial values within the context."""
        trained = [np.array(to_array(item), order="C") for item in self._parameters]
        self._file.seek(0)
        for item, like in zip(self._parameters, trained, strict=True):
            _assign(item, np.frombuffer(self._file.read(like.nbytes), like.dtype).reshape(like.shape))
        try:
            yield
        finally:
            for item, values in zip(self._parameters, trained, strict=True):
                _assign(item, values)


def _has_begin(callback: train.Callback) -> bool:
    functions = {name: getattr(getattr(callback, name), "__func__", None) for name in ("begin", "on_train_begin")}
    return any(function is not getattr(train.Callback, name) for name, function in functions.items())


def _view_bytes(array: Array) -> memoryview:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _assign(parameter: Parameter, values: Array) -> None:
    copy_tensor(parameter, Tensor(values, parameter.dtype))
