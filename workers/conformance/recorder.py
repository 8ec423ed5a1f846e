"""Recording of a rank's real training passes, by an executor that wraps the rank's own. It changes no result."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from mindspore import Parameter, nn

from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.compute.device.arrays import Value, is_floating, read_tensor, to_host
from workers.compute.engine.executor import BackwardResult, MicroBatch
from workers.compute.engine.observers import ExecutorWrapper
from workers.compute.engine.step import Step
from workers.compute.loading.pretrained import list_parameters
from workers.compute.rng.dropout import Hashing, keys
from workers.compute.rng.substitution import REPLACED
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.conformance import evidence
from workers.conformance.evidence import Draws, Evidence, Output, Pass, Piece, Segment, Sketch, StepRecord, sketch
from workers.conformance.generators import MASK, advance_key, digest_global_generators
from workers.numerics.state import Array
from workers.program import Program

STEPS, MICRO_BATCHES = 8, 2
"""The first steps of a layout are recorded, and of each the first micro-batches."""
MAX_WEIGHT_BYTES = 64 << 20
"""A step after the first is recorded only while the copies of the weights stay within this size."""
MAX_DRAWS = 1 << 16


class Inventory:
    """The indices of a program's parameters and dropout layers. Create it right after `build`."""

    def __init__(self, program: Program) -> None:
        parameters = list_parameters(program)
        self.shapes = [tuple(item.shape) for item in parameters]
        # A rank frees the parameters of other ranks, and their ids may then be reused.
        self._alive = WeakValueDictionary({id(item): item for item in parameters})
        self._indices = {id(item): index for index, item in enumerate(parameters)}
        counts = Counter(item.name for item in parameters)
        self._names = {item.name: index for index, item in enumerate(parameters) if counts[item.name] == 1}
        cells = reversed([*enumerate(evidence.list_cells(program))])
        self.dropouts = {cell: index for index, (_, cell) in cells if isinstance(cell, nn.Dropout)}

    def find(self, parameter: Parameter) -> int | None:
        """Return the index of a parameter, or of the one that it is a slice of."""
        if (info := get_slice_info(parameter)) is not None:
            return self._names.get(info.name)
        return self._indices[id(parameter)] if id(parameter) in self._alive else None


class Recorder(ExecutorWrapper):
    """Records consecutive steps of one rank. `spare_bytes` is the memory that it may use for copies of weights."""

    def __init__(self, step: Step, inventory: Inventory, spare_bytes: int, *, is_graph: bool) -> None:
        super().__init__(step)
        self._inventory, self._is_graph, self._spare_bytes = inventory, is_graph, spare_bytes
        found = {name: inventory.find(item) for name, item in self.model.parameters.items()}
        self._indices = {name: index for name, index in found.items() if index is not None}
        self._changing = {*(item.name for item in self.model.weights), *self.model.buffers}
        self._step_bytes = sum(self.model.parameters[name].nbytes for name in self._changing)
        self._owners = {slot: weight.name for weight in self.model.tied for slot, _ in weight.uses}
        network = self.model.network
        self._generators = {cell: inventory.dropouts.get(REPLACED.get(cell)) for cell in network.generators}
        self._generators |= zip(network.shared_generators, evidence.SHARED_GENERATORS, strict=True)
        self._steps, self._observers = list[StepRecord](), dict[int, PassRecorder]()
        self._obstacle: Reason | None = None
        self.weights = list[bytes]()
        """The contents of the weights file."""
        self.is_complete = False

    def get_evidence(self) -> Evidence:
        """Return the records of the completed steps."""
        obstacle = None if self._obstacle is None else (str(self._obstacle), self._obstacle.parts)
        return Evidence(self._inventory.shapes, self._steps, obstacle)

    @contextmanager
    def recording(self, index: int) -> Iterator[None]:
        """Record the passes that the step with this index computes within the context."""
        self._obstacle = None if self._steps else self._find_obstacle(index)
        if self._obstacle is not None:
            self.is_complete = True
            yield
            return
        pieces, self._observers = self._copy_weights(index), {}
        with self.attached():
            yield
        self._steps.append(StepRecord(index, pieces, [item.record for item in self._observers.values()]))
        is_full = sum(map(len, self.weights)) + self._step_bytes > min(MAX_WEIGHT_BYTES, self._spare_bytes)
        self.is_complete = is_full or len(self._steps) == STEPS

    def forward(self, batch: MicroBatch, run: int, received: Array | None) -> Array | None:
        """See Executor.forward."""
        if (number := batch.key[-1]) >= MICRO_BATCHES:
            return self._executor.forward(batch, run, received)
        observer = self._observers.setdefault(number, PassRecorder(number, self._generators))
        if batch.arrays:
            observer.record.samples = evidence.digest_samples(batch.arrays)
        boundary = self._executor.forward(self._observe(batch, observer), run, received)
        observer.close()
        return boundary

    def backward(self, batch: MicroBatch, run: int, received: Array | None) -> BackwardResult:
        """See Executor.backward."""
        if (observer := self._observers.get(batch.key[-1])) is None:
            return self._executor.backward(batch, run, received)
        if self._is_graph:  # the backward graph includes the forward pass, and gets all keys at once
            cells = self.model.network.generators
            observer.note_keys((), dict(zip(cells, map(int, keys(*batch.key, cells)), strict=True)))
        result = self._executor.backward(self._observe(batch, observer), run, received)
        observer.close()
        if self.model.mesh.virtual_stages[run] == self.model.mesh.stage_count - 1:
            observer.record.loss = result.loss, result.weight
        return result

    def _find_obstacle(self, index: int) -> Reason | None:
        if unknown := sorted(self._changing - self._indices.keys()):
            return Reason.of("conformance_unknown_parameter", name=unknown[0])
        if index > 0 and self._step_bytes > self._spare_bytes:
            return Reason.of("conformance_no_copy", step=index + 1)
        return None

    def _copy_weights(self, index: int) -> list[Piece]:
        """Describe the weights, and copy those that may differ from their initial values."""
        pieces, size = [], sum(map(len, self.weights))
        for name, number in self._indices.items():
            if name in self._changing or not self._steps:
                array, info = self.model.transfer.read(name), get_slice_info(self.model.parameters[name])
                start = size if index > 0 and name in self._changing else None
                place = (info.axis, info.offset) if info else (0, 0)
                fingerprint = evidence.take_fingerprint(array, is_compact=name in self.model.compact)
                pieces.append(Piece(number, array.shape, *place, fingerprint, start))
                if start is not None:
                    self.weights.append(array.tobytes())
                    size += array.nbytes
        return pieces

    def _observe(self, batch: MicroBatch, observer: "PassRecorder") -> MicroBatch:
        accumulate, report = partial(self._accumulate, batch, observer), partial(observer.report, batch.report)
        return replace(batch, accumulate=accumulate, report=report, observer=observer)

    def _accumulate(self, batch: MicroBatch, observer: "PassRecorder", slot: str, value: Value) -> None:
        """Record a gradient or buffer update before it is compressed or reduced."""
        name, array = self._owners.get(slot, slot), to_host(value)
        if (info := get_slice_info(self.model.parameters[name])) is not None:
            whole = np.zeros(info.shape, np.float32)
            whole.swapaxes(0, info.axis)[info.offset :][: array.shape[info.axis]] = array.swapaxes(0, info.axis)
            array = whole
        kind = self.model.buffers.get(name, "gradient")
        values = sketch(array) / np.float32(self.model.loss_scale if kind == "gradient" else 1)
        observer.record.sketches.append(Sketch(self._indices[name], slot, kind, values.tobytes()))
        batch.accumulate(slot, value)


class PassRecorder:
    """Records which random numbers a micro-batch used, and the outputs of its blocks. See PassObserver."""

    def __init__(self, number: int, generators: Mapping[Hashing, int | None]) -> None:
        self.record, self._generators = Pass(number), generators
        self._keyed = dict[Hashing, tuple[tuple[int, ...], int]]()
        self._seeded: tuple[tuple[int, ...], int] | None = None

    def note_reseed(self, position: Sequence[int], keys: Mapping[Hashing, int], seed: int) -> None:
        """See PassObserver.note_reseed."""
        self._close_segment()
        self._seeded = tuple(position), seed
        self.note_keys(position, keys)

    def note_keys(self, position: Sequence[int], keys: Mapping[Hashing, int]) -> None:
        """Take the keys that generators are about to get."""
        for cell, key in keys.items():
            self._close_draws(cell)
            self._keyed[cell] = tuple(position), key & MASK

    def note_outputs(self, index: int, block: str, outputs: Sequence[Value]) -> None:
        """See PassObserver.note_outputs."""
        if (first := next((item for item in outputs if is_floating(item.dtype)), None)) is not None:
            self.record.outputs.append(Output(index, block, sketch(to_host(first)).tobytes()))

    def report(self, publish: Any, activity: Activity) -> None:
        """Publish an activity. The compiler reseeds the global generators, which is not a draw by the program."""
        if activity is Activity.COMPILE:
            self._close_segment()
        publish(activity)

    def close(self) -> None:
        """Count the draws so far, before another micro-batch uses the generators."""
        self._close_segment()
        for cell in [*self._keyed]:
            self._close_draws(cell)

    def _close_segment(self) -> None:
        if self._seeded is not None:
            (position, seed), self._seeded = self._seeded, None
            if (end := digest_global_generators()) != digest_global_generators(seed):
                self.record.segments.append(Segment(position, seed, end))

    def _close_draws(self, cell: Hashing) -> None:
        if cell not in self._keyed:
            return
        position, first = self._keyed.pop(cell)
        key, last, count = first, int(read_tensor(cell.key)[0]) & MASK, 0
        while key != last and count < MAX_DRAWS:
            key, count = advance_key(key), count + 1
        if count and (generator := self._generators.get(cell)) is not None:
            self.record.draws.append(Draws(position, str(cell.layer), generator, first, count))
