"""Comparison of a training cell's own update with the update that it makes around a `StandIn`.

A test function takes the network's place on the cell's own side. It is cheap, needs no random numbers, and depends on
each weight and column, so a cell that changes its inputs or evaluates the loss elsewhere gets another gradient. The
conformance check compares the real network's gradients.

A parameter's gradient hook runs in the network's backward pass, for each worker. If the cell adds a term to the
gradient, only an idempotent hook passes the comparison.

The rank computes only the optimizers' gradients, so a cell that uses another, as in a global norm, fails the
comparison.

A cell may reshape the columns after the first if the real network has the same outputs and gradients for both shapes of
the first batch.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import product
from typing import Any, TypeVar

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.messages.reason import Reason
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.restoring import restore_tensor
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.elastic.cells import (
    CALLS,
    GRADIENTS,
    OTHER_WEIGHTS,
    TEST_FREQUENCY,
    Scratch,
    StandIn,
    compute_phase,
    flatten_outputs,
    flatten_results,
    record_weights,
)
from workers.compute.elastic.gradient_hooks import muting_hooks
from workers.compute.internals.helpers import list_helper_parameters
from workers.compute.internals.runtime import discard_tape
from workers.compute.optimizers.eager.update import without_jit
from workers.numerics.state import Array

Result = TypeVar("Result")
AMPLITUDES = 1e-5, 300.0, 0.02
"""Of the gradients in consecutive steps. Any usual threshold clips the second, and none clips the first."""
TOLERANCE = 1e-3
HALF_TOLERANCE = 3e-2


class Call(nn.Cell):  # type: ignore[misc]
    """Calls a cell. Each instance compiles its own graph, with the present Python attributes."""

    def __init__(self, cell: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.cell = cell

    def construct(self, *inputs: Any) -> Any:
        """Return the cell's outputs."""
        return self.cell(*inputs)


class CallWithGradients(Call):
    """Calls a training cell as `CellUpdate` does."""

    def __init__(self, cell: nn.Cell, scratch: Scratch) -> None:
        super().__init__(cell)
        self.scratch = scratch

    def construct(self, gradients: tuple[Tensor, ...]) -> Any:
        """Return the cell's outputs."""
        record_weights(self.scratch)
        return self.cell({GRADIENTS: gradients}, *self.scratch.columns)


@dataclass(frozen=True, slots=True)
class Agreement:
    """How the two sides agree."""

    sums_all: bool
    """Whether the cell differentiates the sum of all outputs of its network, or only the first."""
    mutes_hooks: bool
    """Whether the update skips the gradient hooks of the weights, which have run in the network's backward pass."""
    outputs: Any
    """An example of what the cell returns."""
    full_size: int
    """The element count by which a cell that averages its first output always divides, or 0 for other cells."""


@dataclass(frozen=True, slots=True)
class Usage:
    """What a cell does besides its update."""

    unknown: tuple[int, ...]
    """The positions of its outputs that depend on the batch, on single predictions, or on a call at other weights."""
    calls_again: bool
    """Whether it calls its network after it has changed the weights."""
    calls: float
    """The mean number of calls of its network in a step."""


Samples = tuple[Sequence[Tensor], float]
"""The arguments of `Scratch.set_samples`."""


def list_samples(first: Sequence[Tensor], second: Sequence[Tensor]) -> list[Samples]:
    """Return the samples of real updates, followed by those of trials, given two batches without their first column.

    Two batches can have the same accuracy, such as 0. In the last trial, each label and each prediction is class 0.
    """
    zeros = [Tensor(np.zeros_like(column.asnumpy()), column.dtype) for column in first]
    return [(first, 0.0), (second, 1.0), (zeros, -1.0)]


def find_other_means(found: Array, expected: Array) -> set[int]:
    """Return the positions of the outputs whose means differ by more than rounding. They are the last axis."""
    return set(np.nonzero(~np.isclose(found, expected, rtol=1e-3, atol=1e-2, equal_nan=True))[-1].tolist())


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
    """Runs a cell whose network is `stand_in`, and whose backward pass has the loss scale `read_scale()`.

    The cell's own side gets `batch`, for which the network returns `outputs`. Their shapes may differ from those
    of the update's side, as in an epoch's last step.
    """

    def __init__(
        self, cell: nn.Cell, stand_in: StandIn, batch: Sequence[Tensor], outputs: Any, read_scale: Callable[[], Any]
    ) -> None:
        self._cell = cell
        self._stand_in = stand_in
        self._batch = batch
        self._outputs = outputs
        self._read_scale = read_scale
        self._state = [*cell.get_parameters(), *list_helper_parameters(cell)]
        self._likes = flatten_outputs(outputs)
        self.shapes: set[tuple[tuple[int, ...], ...]] = set()
        """Of the columns after the first, in each uncompiled call of the network."""

    def compare(self) -> Agreement | Reason:
        """Return how the updates agree, or how they differ. The cell's own errors are raised."""
        with restoring(self._state) as initial:
            own = self._run_own()
        floats = tuple(index for index, like in enumerate(self._likes) if like.is_floating_point())
        # A hook that is idempotent, such as a mask, may also have to see what the cell adds to the gradient.
        mutings = (True, False) if any(item.hooks() for item in self._stand_in.muster_weights) else (True,)
        difference = Reason("")
        full_size = flatten_outputs(self._stand_in.muster_outputs)[0].size
        ratios = dict.fromkeys([1.0, full_size / self._likes[0].size])  # for a cell that sums, and one that averages
        for ratio, terms, mutes_hooks in product(ratios, dict.fromkeys([floats, (0,)]), mutings):
            found, outputs = self._run_update(ratio * sum(index + 1 for index in terms), mutes_hooks=mutes_hooks)
            if not (name := self._find_difference(initial, own, found)):
                return Agreement(terms == floats, mutes_hooks, outputs[-1], 0 if ratio == 1 else full_size)
            difference = difference or Reason.of("elastic_cell_differs", name=name)
        return difference

    def find_usage(self, samples: Sequence[Samples]) -> Usage:
        """Update with each of the samples, after `compare`. All ranks find the same, as they have the initial state."""
        scratch = self._stand_in.muster_scratch
        means = []
        calls_again = bool(scratch.counts.asnumpy()[OTHER_WEIGHTS])
        earlier_calls = int(scratch.counts.asnumpy()[CALLS])
        amplitudes = AMPLITUDES if calls_again else AMPLITUDES[-1:]  # the first step may leave the weights unchanged
        for each in reversed(samples):  # the first remain set
            scratch.set_samples(*each)
            outputs = self._run_update(1.0, mutes_hooks=True, amplitudes=amplitudes)[1]
            means.append([[leaf.asnumpy().astype(float).mean() for leaf in flatten_results(step)] for step in outputs])
        unknown = find_other_means(np.array(means[:-1]), np.array(means[-1]))
        calls = (int(scratch.counts.asnumpy()[CALLS]) - earlier_calls) / (len(samples) * len(amplitudes))
        return Usage(tuple(sorted(unknown)), calls_again, calls)

    def measure_loss_gradient(self) -> float:
        """Return the gradient that the cell gives each element of its network's first output."""
        self._run_update(1.0, mutes_hooks=True, amplitudes=AMPLITUDES[-1:])
        return float(self._stand_in.muster_scratch.output_gradients.asnumpy()[0])

    def _run_own(self) -> list[list[Array]]:
        stand_in = self._stand_in
        count = len(self._likes)
        factors = np.concatenate((np.arange(1, count + 1), np.zeros(count + 1))).astype(np.float32)
        amplitudes = Parameter(Tensor(factors), "muster_test", requires_grad=False)
        outputs = stand_in.muster_outputs
        stand_in.muster_scratch.test = amplitudes
        stand_in.muster_outputs = self._outputs
        call = Call(self._cell)
        states = []
        try:
            for amplitude in AMPLITUDES:
                restore_tensor(amplitudes, factors * amplitude)
                call(*self._batch)
                states.append(read_values(self._state))
        finally:
            stand_in.muster_scratch.test = None
            stand_in.muster_outputs = outputs
        return states

    def _run_update(
        self, factor: float, *, mutes_hooks: bool, amplitudes: Sequence[float] = AMPLITUDES
    ) -> tuple[list[list[Array]], list[Any]]:
        """Return the state and the outputs of each step, and undo the steps."""
        phase = compute_phase(self._batch).asnumpy()
        weights = self._stand_in.muster_weights
        call = CallWithGradients(self._cell, self._stand_in.muster_scratch)
        states = []
        outputs = []
        with restoring(self._state), nullcontext() if is_graph_mode() else without_jit():  # as the job updates
            for amplitude in amplitudes:
                values = (each.astype(np.float32) * np.float32(TEST_FREQUENCY) for each in read_values(weights))
                gradients = (np.cos(each + phase) * (amplitude * factor) for each in values)
                hooked = tuple(map(self._run_hooks, weights, gradients))
                with muting_hooks(mutes_hooks), self._recording_shapes():
                    outputs.append(_copy_outputs(call(ms.mutable(hooked))))
                states.append(read_values(self._state))
        return states, outputs

    @contextmanager
    def _recording_shapes(self) -> Iterator[None]:
        scratch = self._stand_in.muster_scratch
        if not is_graph_mode():
            scratch.observe = lambda columns: self.shapes.add(tuple(getattr(each, "shape", ()) for each in columns))
        try:
            yield
        finally:
            scratch.observe = None

    def _run_hooks(self, weight: Parameter, values: Array) -> Tensor:
        """Return a gradient as the network's backward pass would leave it."""
        gradient = Tensor(np.asarray(values), weight.dtype)
        for hook in weight.hooks():
            scaled = (gradient * self._read_scale()).astype(weight.dtype)
            result = hook(scaled)
            gradient = ((scaled if result is None else result) / self._read_scale()).astype(weight.dtype)
        return gradient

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


def _copy_outputs(value: Any) -> Any:
    """A cell may return a parameter, such as its loss scale."""
    if isinstance(value, tuple | list):
        return tuple(map(_copy_outputs, value))
    if isinstance(value, dict):
        return {key: _copy_outputs(item) for key, item in value.items()}
    return Tensor(value.asnumpy().copy()) if isinstance(value, Tensor) else value
