"""Observation of a rank's passes, by executors that wrap the rank's own. They download every gradient."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import numpy as np

from workers.compute.device.arrays import Value, is_floating, to_host
from workers.compute.engine.executor import BackwardResult, MicroBatch
from workers.compute.engine.step import Step
from workers.compute.rng.dropout import Hashing
from workers.compute.transport.pipeline import Boundary, to_array
from workers.numerics.clipping import square_sum
from workers.numerics.digests import add_digests, digest_array
from workers.numerics.state import Array


class ExecutorWrapper:
    """An executor that passes all calls on. See Executor."""

    def __init__(self, engine: Step) -> None:
        self._engine = engine
        self._executor = engine.executor
        self.model = engine.model
        self.load = engine.executor.load

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Observe the passes within the context."""
        self._executor = self._engine.executor
        self._engine.executor = self
        try:
            yield
        finally:
            self._engine.executor = self._executor

    def needs_samples(self, run: int) -> bool:
        """Return whether the wrapped executor's stage reads sample columns."""
        return self._executor.needs_samples(run)

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Run the wrapped forward pass, with the micro-batch's gradients routed through this wrapper."""
        return self._executor.forward(self._wrap(batch), run, received)

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run the wrapped backward pass, which hands each gradient to `_take_gradient`."""
        return self._executor.backward(self._wrap(batch), run, received)

    def evaluate(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary:
        """Run an evaluation pass without observing it."""
        return self._executor.evaluate(batch, run, received)

    def discard(self) -> None:
        """Drop the wrapped executor's micro-batches in flight."""
        self._executor.discard()

    def _wrap(self, batch: MicroBatch) -> MicroBatch:
        return replace(batch, accumulate=partial(self._take_gradient, batch))

    def _take_gradient(self, batch: MicroBatch, slot: str, value: Value) -> None:
        batch.accumulate(slot, value)


class TracingExecutor(ExecutorWrapper):
    """Records a trace (numerics/policies/voting.py). With `flips`, it sees gradients whose lowest bit is wrong."""

    def __init__(self, engine: Step, *, flips: bool = False) -> None:
        super().__init__(engine)
        self.entries: list[int] = []
        self.samples: list[int] = []
        """The entries for the samples that this rank has loaded."""
        self._gradients: list[int] = []
        self._flips = flips

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Observe the passes within the context, and also the arrays of their tensor-parallel sums."""
        self._engine.tp_group.on_arrays = self._note
        try:
            with super().attached():
                yield
        finally:
            self._engine.tp_group.on_arrays = None

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Run the forward pass, and note the digests of its samples, its input and its output."""
        self._note(batch.arrays, False)
        self.samples.append(self.entries[-1])
        self._note([received], True)
        output = super().forward(batch, run, received)
        self._note([output], False)
        return output

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run the backward pass, and note the digests of what it receives and of the gradients that it produces."""
        self._note([received], True)
        result = super().backward(batch, run, received)
        self._note([result.boundary, np.array(add_digests(self._gradients))], False)
        self._gradients.clear()
        return result

    def _note(self, values: Sequence[Boundary | None], is_received: bool) -> None:
        digests = (digest_array(to_array(item), str(index)) for index, item in enumerate(values) if item is not None)
        self.entries.append((add_digests(digests) & ~1) | is_received)  # the lowest bit marks a received value

    def _take_gradient(self, batch: MicroBatch, slot: str, value: Value) -> None:
        """Hash a gradient before it is accumulated, since a sum can round a small error away."""
        data = np.ascontiguousarray(to_host(value)).reshape(-1).view(np.uint8)
        if self._flips:
            data = np.append(data[:1] ^ 1, data[1:])
        self._gradients.append(digest_array(data, slot))
        batch.accumulate(slot, value)


class MeasuringExecutor(ExecutorWrapper):
    """Measures one micro-batch's gradients, and finds the calls with non-finite outputs. See also PassObserver."""

    def __init__(self, engine: Step) -> None:
        super().__init__(engine)
        self.squares: dict[str, float] = {}
        self.non_finite: dict[int, str] = {}

    def note_reseed(self, position: Sequence[int], keys: Mapping[Hashing, int], seed: int) -> None:
        """Ignore the random keys, which this observer does not need."""

    def note_outputs(self, index: int, block: str, outputs: Sequence[Value]) -> None:
        """Note the block if one of its floating-point outputs is not finite."""
        if any(is_overflow(to_host(item)) for item in outputs if is_floating(item.dtype)):
            self.non_finite[index] = block

    def _wrap(self, batch: MicroBatch) -> MicroBatch:
        return replace(super()._wrap(batch), observer=self)

    def _take_gradient(self, batch: MicroBatch, slot: str, value: Value) -> None:
        if slot not in self.model.buffers:  # with weight sharding, another rank may own the slot
            self.squares[slot] = square_sum(to_host(value).astype(np.float32, copy=False))
        elif is_overflow(to_host(value)):
            self.squares[slot] = np.inf  # so that the search for the bad sample follows it
        batch.accumulate(slot, value)


def is_overflow(array: Array) -> bool:
    """Return whether an array has a NaN or +inf. Attention masks and log probabilities may hold -inf."""
    return array.dtype.kind not in "biuc" and not (array.astype(np.float32, copy=False) < np.inf).all()
