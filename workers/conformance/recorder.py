"""Recording of a rank's real training passes, by an executor that wraps the rank's own. It changes no result."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.compute.device.arrays import Value, is_floating, read_tensor, to_host
from workers.compute.engine.evaluation import evaluate, open_evaluation
from workers.compute.engine.executor import BackwardResult, MicroBatch
from workers.compute.engine.model import GradientObserver
from workers.compute.engine.observers import ExecutorWrapper
from workers.compute.engine.step import Step
from workers.compute.loading.pretrained import list_parameters
from workers.compute.rng.dropout import Hashing, keys
from workers.compute.rng.substitution import REPLACED
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.compute.tensor_parallel.sums import CopyToPartitions, ReduceFromPartitions
from workers.compute.transport.pipeline import Boundary
from workers.conformance import recordings
from workers.conformance.generators import MASK, advance_key, digest_global_generators
from workers.conformance.recordings import (
    Draws,
    EvaluationRecord,
    GeneratorSegment,
    OptimizerUpdate,
    OutputSketch,
    Pass,
    Piece,
    RankRecording,
    Sketch,
    StateTensor,
    StepRecord,
    sketch,
)
from workers.conformance.samples import select_evaluation_batches
from workers.numerics.metrics import EVALUATION_PREFIX, aggregate_metrics
from workers.numerics.records import StepRecords, pack_records
from workers.numerics.state import Array
from workers.numerics.update_stats import UpdateStats
from workers.program import Program

STEPS = 0, 1, 2, 3, 4, 7, 11, 15
"""The recorded steps, counted from a layout's first. The later ones show terms that are phased in."""
MICRO_BATCHES = 2
"""The number of micro-batches that are recorded in each of these steps."""
UPDATES = 3
"""The number of optimizer updates that are recorded."""
MAX_GRADIENT_BYTES = 256 << 20
"""The limit for the copies of reduced gradients and optimizer state."""
MAX_WEIGHT_BYTES = 64 << 20
"""A step after the first is recorded only while the copies of the weights stay within this size."""
EVALUATION_SECONDS = 0.5
"""No further evaluation batch is begun after this time, because training waits for them."""
MAX_DRAWS = 1 << 16


class ProgramInventory:
    """The indices of a program's parameters and dropout layers. Create it right after `build`."""

    def __init__(self, program: Program) -> None:
        parameters = list_parameters(program)
        self.shapes = [tuple(item.shape) for item in parameters]
        # A rank frees the parameters of other ranks, and their ids may then be reused.
        self._alive = WeakValueDictionary({id(item): item for item in parameters})
        self._indices = {id(item): index for index, item in enumerate(parameters)}
        counts = Counter(item.name for item in parameters)
        self._names = {item.name: index for index, item in enumerate(parameters) if counts[item.name] == 1}
        cells = reversed([*enumerate(_list_plain_cells(program))])
        self.dropouts = {cell: index for index, cell in cells if isinstance(cell, nn.Dropout)}

    def find(self, parameter: Parameter) -> int | None:
        """Return the index of a parameter, or of the one that it is a slice of."""
        if (info := get_slice_info(parameter)) is not None:
            return self._names.get(info.name)
        return self._indices[id(parameter)] if id(parameter) in self._alive else None


def _list_plain_cells(program: Program) -> list[nn.Cell]:
    """Return the cells that the reference has too. With tensor parallelism, a `ctx.Sum` adds two that communicate."""
    cells = [cell for _, cell in recordings.list_cells(program)]
    added = (cell for cell in cells if isinstance(cell, CopyToPartitions | ReduceFromPartitions))
    hidden = {id(inner) for cell in added for _, inner in cell.cells_and_names()}
    return [cell for cell in cells if id(cell) not in hidden]


class WeightsFile:
    """The arrays that a rank stores beside its records."""

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self.size = 0

    def append(self, array: Array) -> int:
        """Copy an array, and return its position."""
        self.chunks.append(array.tobytes())
        self.size += array.nbytes
        return self.size - array.nbytes


class Recorder(ExecutorWrapper):
    """Records the first steps of one rank. `spare_bytes` is the memory that it may use for copies of weights."""

    def __init__(self, engine: Step, inventory: ProgramInventory, spare_bytes: int, *, is_graph: bool) -> None:
        super().__init__(engine)
        self._inventory = inventory
        self._is_graph = is_graph
        self._spare_bytes = spare_bytes
        found = {name: inventory.find(item) for name, item in self.model.parameters.items()}
        self._indices = {name: index for name, index in found.items() if index is not None}
        self._changing = {*(item.name for item in self.model.weights), *self.model.buffers}
        extra = {id(item) for item in self.model.program.extra_state}  # the optimizer may change it
        self._changing |= {name for name in self._indices if id(self.model.parameters[name]) in extra}
        self._step_bytes = sum(self.model.parameters[name].nbytes for name in self._changing)
        self._owners = {slot: weight.name for weight in self.model.tied for slot, _ in weight.uses}
        if engine.weight_exchange is not None:  # a rank also computes the gradients of weights that it does not hold
            self._owners |= engine.weight_exchange.sharding.parameters
        network = self.model.network
        self._parameters = {item.name: item for item in network.list_parameters()} | self.model.parameters
        self._generators = {cell: inventory.dropouts.get(REPLACED.get(cell)) for cell in network.generators}
        self._generators |= zip(network.shared_generators, recordings.SHARED_GENERATORS, strict=True)
        self._steps: list[StepRecord] = []
        self._observers: dict[int, PassRecorder] = {}
        self._skip_reason: Reason | None = None
        self._evaluation: EvaluationRecord | None = None
        self._has_all_steps = False
        self._copied_bytes = 0
        self.file = WeightsFile()
        self._updates = UpdateRecorder(engine, self._indices, self.file, min(MAX_GRADIENT_BYTES, spare_bytes // 2))

    @property
    def is_complete(self) -> bool:
        """Whether no further step needs to be recorded."""
        if self._skip_reason is not None:
            return True
        return self._has_all_steps and self._updates.is_complete

    @property
    def needs_all_gradients(self) -> bool:
        """See Checker.needs_all_gradients."""
        return self._updates.fits_all_gradients

    def finish(self) -> RankRecording:
        """Stop recording, and return the records of the completed steps."""
        updates = self._updates
        updates.stop()
        reasons = self._skip_reason, updates.skip_reason
        skip_reason, update_skip_reason = (None if item is None else (str(item), item.parts) for item in reasons)
        shapes = self._inventory.shapes
        return RankRecording(
            shapes, self._steps, skip_reason, updates.records, updates.state, update_skip_reason, self._evaluation
        )

    @contextmanager
    def recording(self, index: int) -> Iterator[None]:
        """Record the passes that the step with this index computes within the context, if due, and then its update."""
        if not self._steps:
            self._skip_reason = self._find_skip_reason(index)
        if self._skip_reason is not None:
            yield
            return
        age = index - self._steps[0].step if self._steps else 0
        self._updates.expect(index, is_overdue=age > STEPS[-1])
        if self._has_all_steps or age not in STEPS:
            yield
            return
        if not self._steps:
            self._evaluation = record_evaluation(self._engine, is_graph=self._is_graph)
        pieces = self._copy_weights(index)
        self._observers = {}
        with self.attached():
            yield
        self._steps.append(StepRecord(index, pieces, [item.record for item in self._observers.values()]))
        is_full = self._copied_bytes + self._step_bytes > min(MAX_WEIGHT_BYTES, self._spare_bytes // 2)
        self._has_all_steps = is_full or age == STEPS[-1]

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """See Executor.forward."""
        number = batch.key[-1]
        if number >= MICRO_BATCHES:
            return self._executor.forward(batch, run, received)
        observer = self._observers.setdefault(number, PassRecorder(number, self._generators))
        if batch.arrays:
            observer.record.samples = recordings.digest_samples(batch.arrays)
        boundary = self._executor.forward(self._observe(batch, observer), run, received)
        observer.close()
        return boundary

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """See Executor.backward."""
        observer = self._observers.get(batch.key[-1])
        if observer is None:
            return self._executor.backward(batch, run, received)
        if self._is_graph:  # the backward graph includes the forward pass, and gets all keys at once
            cells = self.model.network.generators
            observer.note_keys((), dict(zip(cells, map(int, keys(*batch.key, cells)), strict=True)))
        result = self._executor.backward(self._observe(batch, observer), run, received)
        observer.close()
        if self.model.mesh.virtual_stages[run] == self.model.mesh.stage_count - 1:
            observer.record.loss = result.loss, result.weight
        return result

    def _find_skip_reason(self, index: int) -> Reason | None:
        if unknown := sorted(self._changing - self._indices.keys()):
            return Reason.of("conformance_unknown_parameter", name=unknown[0])
        if index > 0 and self._step_bytes > self._spare_bytes:
            return Reason.of("conformance_no_copy", step=index + 1)
        return None

    def _copy_weights(self, index: int) -> list[Piece]:
        """Describe the weights, and copy those that may differ from their initial values."""
        pieces = []
        for name, number in self._indices.items():
            if name in self._changing or not self._steps:
                array = self.model.transfer.read(name)
                start = self.file.append(array) if index > 0 and name in self._changing else None
                digest = recordings.digest_elements(array, has_half_storage=name in self.model.half_stored)
                pieces.append(Piece(number, array.shape, *_locate(self.model.parameters[name]), digest, start))
                if start is not None:
                    self._copied_bytes += array.nbytes
        return pieces

    def _observe(self, batch: MicroBatch, observer: "PassRecorder") -> MicroBatch:
        accumulate = partial(self._accumulate, batch, observer)
        report = partial(observer.report, batch.report)
        return replace(batch, accumulate=accumulate, report=report, observer=observer)

    def _accumulate(self, batch: MicroBatch, observer: "PassRecorder", slot: str, value: Value) -> None:
        """Record a gradient or buffer update before it is compressed or reduced."""
        name = self._owners.get(slot, slot)
        array = to_host(value)
        if (info := get_slice_info(self._parameters[name])) is not None:
            whole = np.zeros(info.shape, np.float32)
            whole.swapaxes(0, info.axis)[info.offset :][: array.shape[info.axis]] = array.swapaxes(0, info.axis)
            array = whole
        kind = self.model.buffers.get(name, "gradient")
        values = sketch(array) / np.float32(self.model.loss_scale if kind == "gradient" else 1)
        # The rank that holds an unknown parameter has the check skipped.
        if (index := self._inventory.find(self._parameters[name])) is not None:
            observer.record.sketches.append(Sketch(index, slot, kind, values.tobytes()))
        batch.accumulate(slot, value)


class UpdateRecorder:
    """Records consecutive calls of `Step.apply`: the gradients that they get, and how they change the weights."""

    def __init__(self, engine: Step, indices: Mapping[str, int], file: WeightsFile, spare_bytes: int) -> None:
        self._engine = engine
        self._model = engine.model
        self._indices = indices
        self._file = file
        self._spare_bytes = spare_bytes
        self._update_bytes = sum(4 * item.size for item in self._model.weights)
        self.fits_all_gradients = self._update_bytes <= spare_bytes
        self._next_step: int | None = None
        self.records: list[OptimizerUpdate] = []
        self.state: dict[str, StateTensor] = {}
        self.skip_reason: Reason | None = None
        self.is_complete = False

    def expect(self, index: int, *, is_overdue: bool) -> None:
        """Begin a step. After one that was dropped, the state may have been rolled back, and so the recording ends."""
        if self.is_complete:
            return
        if self._next_step is None:
            self._start(index)
        elif index != self._next_step or is_overdue:
            self.stop()

    def stop(self) -> None:
        """Record no further update."""
        self._engine.observe_update = None
        self.is_complete = True

    def _start(self, index: int) -> None:
        prefix = "optimizer/"
        # Before step 1, the optimizer has its initial state, which the reference creates itself.
        names = [name for name in self._model.parameters if name.startswith(prefix)] if index > 0 else []
        self._spare_bytes -= sum(self._model.parameters[name].nbytes for name in names)
        if self._update_bytes > self._spare_bytes:
            self.skip_reason = Reason.of("conformance_update_too_large")
            self.stop()
            return
        for name in names:
            array = self._model.transfer.read(name)
            self.state[name.removeprefix(prefix)] = StateTensor(array.shape, self._file.append(array))
        self._next_step = index
        self._engine.observe_update = self._recording

    @contextmanager
    def _recording(self, step: int, stats: UpdateStats) -> Iterator[GradientObserver | None]:
        self._next_step = step + 1
        if self._model.scaler is not None and stats.overflows:  # this changes only the loss scale
            yield None
            return
        scale = np.float32(self._model.loss_scale)
        gradients = [self._describe(name, self._file.append(x / scale)) for name, x in self._model.gradients.items()]
        before = {item.name: self._read_weight(item.name) for item in self._model.update.updated}
        clipped: list[tuple[Piece, bytes]] = []
        yield lambda tensors: clipped.extend(self._sketch_clipped(tensors))
        changes = [(self._describe(name), sketch(self._read_weight(name) - x).tobytes()) for name, x in before.items()]
        self.records.append(OptimizerUpdate(step, gradients, changes, clipped))
        is_full = (len(self.records) + 1) * self._update_bytes > self._spare_bytes
        if is_full or len(self.records) == UPDATES:
            self.stop()

    def _sketch_clipped(self, gradients: Sequence[Tensor]) -> Iterator[tuple[Piece, bytes]]:
        for weight, gradient in zip(self._model.update.updated, gradients, strict=True):
            values = sketch(read_tensor(gradient)) / np.float32(self._model.scale)
            yield self._describe(weight.name), values.tobytes()

    def _read_weight(self, name: str) -> Array:
        return self._model.transfer.read(name).astype(np.float32)

    def _describe(self, name: str, start: int | None = None) -> Piece:
        parameter = self._model.parameters[name]
        return Piece(self._indices[name], tuple(parameter.shape), *_locate(parameter), 0, start)


def record_evaluation(engine: Step, *, is_graph: bool) -> EvaluationRecord | None:
    """Run the job's evaluation on a few batches. Model-parallel ranks do not, since not all of them may record."""
    program = engine.model.program
    batch = engine.sampling.shard_batch
    if program.evaluate is None or engine.model.mesh.layout.network > 1:
        return None
    count = open_evaluation(program, batch)[1].count
    numbers = select_evaluation_batches(count)
    if is_graph and (program.collate or program.evaluate.collate):  # other shapes would have to be compiled
        numbers = sorted({0, count - 1})
    records = []
    digests = {}
    deadline = time.monotonic() + EVALUATION_SECONDS
    for number in numbers:
        with engine.model.restoring_buffers():
            found = evaluate(engine, count, batch, (number, number + 1))
        if found and found[0].samples == len(engine.last_batch[0]):  # a filled batch is computed in several passes
            records.append(found[0])
            digests[number] = recordings.digest_samples(engine.last_batch)
        if time.monotonic() > deadline:
            break
    engine.drop_metrics()
    if not records:  # every part is shorter than a batch
        return None
    metrics = aggregate_metrics(StepRecords(pack_records(records)), EVALUATION_PREFIX)
    return EvaluationRecord(digests, {name.removeprefix(EVALUATION_PREFIX): value for name, value in metrics.items()})


def _locate(parameter: Parameter) -> tuple[int, int]:
    """Return the axis and the offset of a slice within the whole parameter."""
    info = get_slice_info(parameter)
    return (0, 0) if info is None else (info.axis, info.offset)


class PassRecorder:
    """Records which random numbers a micro-batch used, and the outputs of its blocks. See PassObserver."""

    def __init__(self, number: int, generators: Mapping[Hashing, int | None]) -> None:
        self.record = Pass(number)
        self._generators = generators
        self._keyed: dict[Hashing, tuple[tuple[int, ...], int]] = {}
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
        first = next((item for item in outputs if is_floating(item.dtype)), None)
        if first is not None:
            self.record.outputs.append(OutputSketch(index, block, sketch(to_host(first)).tobytes()))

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
            position, seed = self._seeded
            self._seeded = None
            end = digest_global_generators()
            if end != digest_global_generators(seed):
                self.record.segments.append(GeneratorSegment(position, seed, end))

    def _close_draws(self, cell: Hashing) -> None:
        if cell not in self._keyed:
            return
        position, first = self._keyed.pop(cell)
        key = first
        last = int(read_tensor(cell.key)[0]) & MASK
        count = 0
        while key != last and count < MAX_DRAWS:
            key = advance_key(key)
            count += 1
        generator = self._generators.get(cell)
        if count and generator is not None:
            self.record.draws.append(Draws(position, str(cell.layer), generator, first, count))
