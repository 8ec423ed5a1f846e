"""Comparison of a training cell's own update with the update that it makes around a `StandIn`.

A test function takes the network's place on the cell's own side. It is cheap, needs no random numbers, and depends on
each weight and column, so a cell that changes its inputs or evaluates the loss elsewhere gets another gradient. The
conformance check compares the real network's gradients. Both sides run in the script's execution mode.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, TypeVar

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.messages.reason import Reason
from workers.compute.device.arrays import copy_tensor
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.restoring import restore_tensor
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.elastic.cells import TEST_FREQUENCY, StandIn, compute_phase, flatten_outputs
from workers.compute.elastic.world import Collective
from workers.compute.internals.runtime import discard_tape
from workers.compute.optimizers.eager.update import without_jit
from workers.numerics.state import Array

Result = TypeVar("Result")
AMPLITUDES = 1e-5, 300.0, 0.02
"""Of the gradients in consecutive steps. Any usual threshold clips the second, and none clips the first."""
TOLERANCE = 1e-3
HALF_TOLERANCE = 3e-2
FIRST_VALUE = 3.0
"""The test function's outputs count up from this, whereas those of the update's side are 1."""


class Call(nn.Cell):  # type: ignore[misc]
    """Calls a cell. Each instance compiles its own graph, with the present Python attributes."""

    def __init__(self, cell: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.cell = cell

    def construct(self, *inputs: Any) -> Any:
        """Return the cell's outputs."""
        return self.cell(*inputs)


@dataclass(frozen=True, slots=True)
class Agreement:
    """How the two sides agree."""

    sums_all: bool
    """Whether the cell differentiates the sum of all outputs of its network, or only the first."""
    outputs: Any
    """An example of what the cell returns."""
    followed: tuple[int | None, ...]
    """For each tensor in `outputs`, the output of the network to which it is proportional, if any."""


def run_uncompiled(function: Callable[[], Result]) -> Result:
    """Run a function in PyNative mode, which spares compilations. If it fails there, use the script's graph mode."""
    was_graph_mode = is_graph_mode()
    set_graph_mode(False)
    try:
        with without_jit():
            return function()
    except Exception as error:
        raise_if_fault(error)
        discard_tape()
        if not was_graph_mode:
            raise
    finally:
        set_graph_mode(was_graph_mode)
    return function()


def read_values(parameters: Sequence[Parameter]) -> list[Array]:
    """Return copies of the parameters' values."""
    return [item.asnumpy().copy() for item in parameters]


def write_values(parameters: Sequence[Parameter], values: Sequence[Array]) -> None:
    """Undo any change since `read_values`."""
    for item, value in zip(parameters, values, strict=True):
        if item.asnumpy().tobytes() != value.tobytes():
            restore_tensor(item, value)


@contextmanager
def restoring(parameters: Sequence[Parameter]) -> Iterator[list[Array]]:
    """Yield the parameters' values, and write them back afterwards."""
    values = read_values(parameters)
    try:
        yield values
    finally:
        write_values(parameters, values)


class CellComparison:
    """Runs a cell whose network is `stand_in`. The update's side gets the first batch, and its own the second."""

    def __init__(self, cell: nn.Cell, stand_in: StandIn, batches: Sequence[Sequence[Tensor]]) -> None:
        self._cell = cell
        self._stand_in = stand_in
        self._batches = batches
        self._state = list(cell.get_parameters())
        self._likes = flatten_outputs(stand_in.muster_outputs)

    def compare(self) -> Agreement | Reason:
        """Return how the updates agree, or how they differ. The cell's own errors are raised."""
        with restoring(self._state) as initial:
            own, own_outputs = self._run_own()
        floats = [index for index, like in enumerate(self._likes) if like.is_floating_point()]
        difference = Reason("")
        for terms in dict.fromkeys([tuple(floats), (0,)]):
            with restoring(self._state), nullcontext() if is_graph_mode() else without_jit():  # as the job updates
                found, outputs = self._run_update(sum(index + 1 for index in terms))
            if not (name := self._find_difference(initial, own, found)):
                return Agreement(terms == tuple(floats), outputs, self._match_outputs(own_outputs, outputs))
            difference = difference or Reason.of("elastic_cell_differs", name=name)
        return difference

    def find_nonlinear(self, collectives: Sequence[Collective]) -> Collective | None:
        """Return a collective whose input is not affine in the gradient. Averaging earlier would change that input."""
        for index, each in enumerate(collectives):
            each.seen = Parameter(Tensor(0.0, ms.float32), f"muster_seen_{index}", requires_grad=False)
        try:
            zero, small, large = (self._measure_inputs(collectives, factor) for factor in (0.0, 0.01, 300.0))
        finally:
            for each in collectives:
                del each.seen  # MindSpore would keep None among the cell's parameters
                each.seen = None
        is_affine = np.isclose((small - zero) / 0.01, (large - zero) / 300.0, rtol=HALF_TOLERANCE, atol=0)
        return next((each for each, flag in zip(collectives, is_affine, strict=True) if not flag), None)

    def _measure_inputs(self, collectives: Sequence[Collective], factor: float) -> Array:
        seen = [each.seen for each in collectives]
        call = Call(self._cell)
        with restoring([*self._state, *seen]):
            for scale in AMPLITUDES:  # several steps, since a cell may accumulate before it communicates
                gradients = [np.full(item.shape, factor * scale, np.float32) for item in self._stand_in.muster_weights]
                call(self._convert(gradients), *self._batches[0][1:])
            return np.array(read_values(seen), np.float64)

    def _run_own(self) -> tuple[list[list[Array]], Any]:
        rows = [Parameter(np.zeros(2, np.float32), f"muster_test_{index}", False) for index in range(len(self._likes))]
        self._stand_in.muster_test = tuple(rows)
        call = Call(self._cell)
        states = []
        try:
            for amplitude in AMPLITUDES:
                for index, row in enumerate(rows):
                    copy_tensor(row, Tensor([FIRST_VALUE + index, amplitude * (index + 1)], ms.float32))
                outputs = _copy_outputs(call(*self._batches[1]))
                states.append(read_values(self._state))
        finally:
            self._stand_in.muster_test = None
        return states, outputs

    def _run_update(self, factor: int) -> tuple[list[list[Array]], Any]:
        phase = compute_phase(self._batches[1]).asnumpy()
        call = Call(self._cell)
        states = []
        for amplitude in AMPLITUDES:
            weights = (each.astype(np.float32) for each in read_values(self._stand_in.muster_weights))
            gradients = [np.cos(each * np.float32(TEST_FREQUENCY) + phase) * (amplitude * factor) for each in weights]
            outputs = _copy_outputs(call(self._convert(gradients), *self._batches[0][1:]))
            states.append(read_values(self._state))
        return states, outputs

    def _convert(self, gradients: Sequence[Array]) -> tuple[Tensor, ...]:
        pairs = zip(gradients, self._stand_in.muster_weights, strict=True)
        return ms.mutable(tuple(Tensor(np.asarray(values), weight.dtype) for values, weight in pairs))  # type: ignore[no-any-return]

    def _find_difference(self, initial: list[Array], own: list[list[Array]], found: list[list[Array]]) -> str:
        """Return the name of the first parameter that the two sides change differently."""
        for own_step, found_step in zip(own, found, strict=True):
            for item, *values in zip(self._state, initial, own_step, found_step, strict=True):
                before, expected, actual = (each.astype(np.float64) for each in values)
                is_half = values[0].itemsize == 2
                allowed = (HALF_TOLERANCE if is_half else TOLERANCE) * np.linalg.norm(expected - before)
                allowed += (1e-3 if is_half else 3e-7) * np.linalg.norm(expected)  # the rounding of the result
                is_equal = np.array_equal(actual, expected, equal_nan=True)
                if not (is_equal or np.linalg.norm(actual - expected) <= allowed):
                    return str(item.name)
        return ""

    def _match_outputs(self, own: Any, found: Any) -> tuple[int | None, ...]:
        means = ([float(leaf.asnumpy().mean()) for leaf in flatten_outputs(each)] for each in (own, found))
        indices = [round(one / other - FIRST_VALUE) if other else -1 for one, other in np.nan_to_num([*means]).T]
        return tuple(index if 0 <= index < len(self._likes) else None for index in indices)


def _copy_outputs(value: Any) -> Any:
    """A cell may return a parameter, such as its loss scale."""
    if isinstance(value, tuple | list):
        return tuple(map(_copy_outputs, value))
    return Tensor(value.asnumpy().copy()) if isinstance(value, Tensor) else value
