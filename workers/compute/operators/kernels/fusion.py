"""Fusion: several operations as one operator on MindSpore's tape, with the results of separate ones.

On short records, entering the tape and wrapping each result in a tensor take longer than the smaller kernels do. Within
a fused function, values are NumPy arrays, and the backward pass replays a list of the operations.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count

import numpy as np
from mindspore import Parameter, Tensor

from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import wrap_array
from workers.compute.internals import autograd
from workers.compute.operators.tiles import TILE_SAMPLER
from workers.kernels.arrays import Array, Shape
from workers.kernels.bindings import Kernels
from workers.memory.heap import SAVED_ACTIVATIONS

from .tape import MAX_HEAP_ELEMENTS, RECORDER, Gradients, Operation, Value, read

MAX_FUSED_ELEMENTS = MAX_HEAP_ELEMENTS // 2
"""The activations of a larger input belong in MindSpore's pool, which the memory estimate has measured."""
Key = int
"""Identifies a tensor, or an array together with its reshaped views."""


@dataclass(frozen=True, slots=True)
class Call:
    """An operation that has an input with a gradient. It keeps no more arrays alive than MindSpore's tape would."""

    operation: Operation
    inputs: Sequence[Key | None]
    outputs: Sequence[tuple[Key, Shape]]
    saved: Sequence[Value]


class Fusion(Operation):
    """Its inputs are the tensors that need a gradient, among x and those that the function has given to operations."""

    def __init__(self, kernels: Kernels) -> None:
        super().__init__(kernels)
        self._is_recording = autograd.is_recording()
        self._calls: list[Call] = []
        self._keys: dict[int, Key] = {}
        """By `id`. An array's entry is replaced or removed if a later output gets its id."""
        self._sources: dict[Key, Tensor] = {}
        self._result: Array | None = None
        self._result_key: Key | None = None
        self._order: list[Key] = []
        self._new_keys = count(1)

    def run(self, function: Callable[[Array], Array], x: Tensor) -> Tensor:
        """Return the function's result for x, and record it on the tape."""
        values = read(x).copy()  # the backward pass may read it after the tensor is gone
        if (key := self._find_key(x)) is not None:
            self._keys[_identify(values)] = key
        token = RECORDER.set(self._record)
        try:
            self._result = function(values)
        finally:
            RECORDER.reset(token)
        self._result_key = self._find_key(self._result)
        return self.apply(*self._sources.values()) if self._sources else wrap_array(self._result)

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward. `run` has computed the result."""
        result = wrap_array(self._result)
        self._order = [*self._sources]
        self._result = None
        self._sources = {}  # a tensor that its own graph keeps alive would never be freed
        return result, ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """See Operation.backward. It raises KeyError if the function has computed anything without an operation."""
        totals: dict[Key | None, Value] = {self._result_key: read(gradients[0]).copy()}
        for call in reversed(self._calls):
            received = [totals.pop(key).reshape(shape) for key, shape in call.outputs]
            for key, gradient in zip(call.inputs, call.operation.backward(received, *call.saved), strict=True):
                if key is not None:
                    totals[key] = read(totals[key]) + read(gradient) if key in totals else gradient
        return [wrap_array(each) if isinstance(each, np.ndarray) else each for each in map(totals.pop, self._order)]

    def _record(self, operation: Operation, inputs: Sequence[Value]) -> Value:
        keys = [*map(self._find_key, inputs)]
        operation.wanted = [key is not None for key in keys]
        result, saved = operation.forward(*inputs)
        outputs = result if isinstance(result, tuple) else (result,)
        if not any(operation.wanted):
            for each in outputs:
                self._keys.pop(_identify(each), None)
            return result
        described = [(self._add_key(_identify(each)), each.shape) for each in outputs]
        self._calls.append(Call(operation, keys, described, saved))
        return result

    def _find_key(self, value: Value) -> Key | None:
        """Return None if the value needs no gradient."""
        if isinstance(value, np.ndarray):
            return self._keys.get(_identify(value))
        if value is None or type(value) is float or not (self._is_recording and isinstance(value, Tensor)):
            return None
        if not (needs_gradient(value) if isinstance(value, Parameter) else autograd.is_tracked(value)):
            return None
        self._sources[-id(value)] = value  # the keys of arrays are positive
        return -id(value)

    def _add_key(self, identity: int) -> Key:
        self._keys[identity] = next(self._new_keys)
        return self._keys[identity]


def _identify(array: Array) -> int:
    return id(array.base if isinstance(array.base, np.ndarray) else array)


def fuse(kernels: Kernels, function: Callable[[Value], Value], x: Value) -> Value:
    """Return function(x). It may only reshape what it computes from x, or pass that to operations."""
    if not isinstance(x, Tensor):
        return function(x)
    values = read(x)
    if TILE_SAMPLER.is_sampling:
        with SAVED_ACTIVATIONS.fusing(values.nbytes, MAX_FUSED_ELEMENTS / values.size):
            return function(x)
    return Fusion(kernels).run(function, x) if values.size <= MAX_FUSED_ELEMENTS else function(x)
