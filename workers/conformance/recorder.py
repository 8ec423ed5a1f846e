"""Recording of a rank's real training passes, by an executor that wraps the rank's own. It changes no result.

With ZeRO-1, NPUs send a recording rank all gradients, so that the reference computes the global norm itself. Members
agree on that when a generation begins, and only while the layout has no verdict and the gradients are within the 256
MiB that a rank records.
"""

import math
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.activity import Activity
from workers.compute.cells.half_storage import select_rows
from workers.compute.device.arrays import DeviceArray, Value, is_floating, make_tensor, read_tensor, to_host
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.evaluation import evaluate, open_evaluation
from workers.compute.engine.executor import BackwardResult, MicroBatch
from workers.compute.engine.model import GradientObserver, Model
from workers.compute.engine.observers import ExecutorWrapper
from workers.compute.engine.step import Step
from workers.compute.internals.cells import get_own_parameters
from workers.compute.loading.pretrained import list_parameters
from workers.compute.rng.dropout import Hashing, keys
from workers.compute.rng.substitution import REPLACED
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.compute.tensor_parallel.sums import CopyToPartitions, ReduceFromPartitions
from workers.compute.transport.pipeline import Boundary
from workers.conformance import recordings
from workers.conformance.budget import refuse_large_graph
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
    WeightsFile,
    sketch,
)
from workers.conformance.samples import pack_column, select_evaluation_batches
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
MAX_DOWNLOADED_ELEMENTS = 1 << 14
"""An accelerator selects the elements of a larger weight's digest itself."""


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
        cells = _list_plain_cells(program)
        self.dropouts = {cell: index for index, cell in reversed([*enumerate(cells)]) if isinstance(cell, nn.Dropout)}
        self.matrix_elements = sum(item.size for cell in cells for item in list_matrices(cell))

    def find(self, parameter: Parameter) -> int | None:
        """Return the index of a parameter, or of the one that it is a slice of."""
        if (info := get_slice_info(parameter)) is not None:
            return self._names.get(info.name)
        return self._indices[id(parameter)] if id(parameter) in self._alive else None

    def number_generators(self, model: Model) -> dict[Hashing, int | None]:
        """Return the ids under which the draws of a model's generators are recorded."""
        network = model.network
        numbers = {cell: self.dropouts.get(REPLACED.get(cell)) for cell in network.generators}
        return numbers | dict(zip(network.shared_generators, recordings.SHARED_GENERATORS, strict=True))


def list_matrices(cell: nn.Cell) -> Iterator[Parameter]:
    """Yield the cell's own weights by which it multiplies. An embedding only looks rows up."""
    if "Embedding" not in type(cell).__name__:
        yield from (item for item in get_own_parameters(cell).values() if item is not None and item.ndim > 1)


def _list_plain_cells(program: Program) -> list[nn.Cell]:
    """Return the cells that the reference has too. With tensor parallelism, a `ctx.Sum` adds two that communicate."""
    cells = [cell for _, cell in recordings.list_cells(program)]
    added = (cell for cell in cells if isinstance(cell, CopyToPartitions | ReduceFromPartitions))
    hidden = {id(inner) for cell in added for _, inner in cell.cells_and_names()}
    return [cell for cell in cells if id(cell) not in hidden]


class Recorder(ExecutorWrapper):
    """Records the first steps of one rank, or only a `refusal`. It may use `spare_bytes` for copies of weights."""

    def __init__(
        self, engine: Step, inventory: ProgramInventory, spare_bytes: int, *, is_graph: bool, refusal: Reason = NOTHING
    ) -> None:
        super().__init__(engine)
        self._inventory = inventory
        self._is_graph = is_graph
        self._spare_bytes = spare_bytes
        self._refusal = refusal
        found = {name: inventory.find(item) for name, item in self.model.parameters.items()}
        self._indices = {name: index for name, index in found.items() if index is not None}
        self._changing = {*(item.name for item in self.model.weights), *self.model.buffers}
        extra = {id(item) for item in self.model.program.extra_state}  # the optimizer may change it
        self._extra_state = {name for name in self._indices if id(self.model.parameters[name]) in extra}
        self._changing |= self._extra_state
        self._described = set(self._indices)
        """The parameters that the reference loads."""
        self._owners = {slot: weight.name for weight in self.model.tied for slot, _ in weight.uses}
        if engine.weight_exchange is not None:  # a rank also computes the gradients of weights that it does not hold
            self._owners |= engine.weight_exchange.sharding.parameters
        network = self.model.network
        self._parameters = {item.name: item for item in network.list_parameters()} | self.model.parameters
        self._generators = inventory.number_generators(self.model)
        self._steps: list[StepRecord] = []
        self._observers: dict[int, PassRecorder] = {}
        self._skip_reason: Reason | None = None
        self._evaluation: EvaluationRecord | None = None
        self._sampler_mismatches: dict[int, float | None] = {}
        self._is_full = False
        self._copied_bytes = 0
        self.file = WeightsFile()
        gradient_bytes = min(MAX_GRADIENT_BYTES, spare_bytes // 2)
        self._updates = UpdateRecorder(engine, self._indices, self.file, gradient_bytes, is_graph=is_graph)

    @property
    def is_complete(self) -> bool:
        """Whether no further step needs to be recorded."""
        if self._skip_reason is not None:
            return True
        # Only a step after an update can show that the sampler has stale weights.
        awaits_sampler = self._engine.rollouts is not None and len(self._sampler_mismatches) < UPDATES
        return self._has_all_steps() and self._updates.is_complete and not awaits_sampler

    @property
    def needs_all_gradients(self) -> bool:
        """Whether the recorded updates should include the gradients that other ranks apply."""
        return self._updates.fits_all_gradients and not self._refusal

    def finish(self) -> RankRecording:
        """Stop recording, and return the records of the completed steps."""
        updates = self._updates
        updates.stop()
        reasons = self._skip_reason, updates.skip_reason
        skip_reason, update_skip_reason = (None if item is None else (str(item), item.parts) for item in reasons)
        return RankRecording(
            self._inventory.shapes,
            self._steps,
            skip_reason,
            updates.records,
            updates.state,
            update_skip_reason,
            self._evaluation,
            reads_weight=_read_loss_form(self.model, is_training=True),
            dropouts=sorted(self._inventory.dropouts.values()),
            sampler_mismatches=self._sampler_mismatches,
        )

    def note_records(self, index: int, records: StepRecords) -> None:
        """Take the records of all ranks' micro-batches in the step with this index."""
        if self._engine.rollouts is not None:
            self._sampler_mismatches[index] = records.average_metrics().get(recordings.SAMPLER_MISMATCH)

    @contextmanager
    def recording(self, index: int) -> Iterator[None]:
        """Record the passes that the step with this index computes within the context, if due, and then its update."""
        if not self._steps:
            self._skip_reason = self._find_skip_reason(index)
        if self._skip_reason is not None:
            yield
            return
        # A layout can begin at any step of the job, so STEPS counts from the first recorded step.
        age = index - self._steps[0].step if self._steps else 0
        self._updates.expect(index, is_overdue=age > STEPS[-1])
        with self._recording_passes(index, age):
            yield

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Run the forward pass, and record it if it is one of the step's first micro-batches."""
        # The key is (seed, step, micro-batch), so all stages of a pipeline select the same micro-batches.
        number = batch.key[-1]
        if self._is_graph and batch.arrays and not self._steps:  # only a trace has the shapes earlier
            self._skip_reason = refuse_large_graph(self._inventory.matrix_elements, batch.arrays) or self._skip_reason
        if number >= MICRO_BATCHES or self._skip_reason is not None:
            return self._executor.forward(batch, run, received)
        observer = self._observers.setdefault(number, PassRecorder(number, self._generators))
        if batch.arrays:
            self._record_samples(observer.record, batch.arrays)
        boundary = self._executor.forward(self._observe(batch, observer), run, received)
        observer.close()
        return boundary

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run the backward pass, and record its gradients if its forward pass was recorded."""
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

    def _record_samples(self, record: Pass, arrays: Sequence[Array]) -> None:
        record.samples = recordings.digest_samples(arrays)
        if self._engine.rollouts is not None:  # the survey cannot read them again
            record.columns = [*map(pack_column, arrays)]

    def _has_all_steps(self) -> bool:
        return self._is_full

    @contextmanager
    def _recording_passes(self, index: int, age: int) -> Iterator[None]:
        if self._is_full or age not in STEPS:
            yield
            return
        if not self._steps:
            self._evaluation = record_evaluation(self._engine, is_graph=self._is_graph)
        # The reference starts each recorded step from the job's weights. If it trained its own, rounding differences
        # would grow from step to step, and no tolerance could tell them from an error.
        pieces = self._copy_weights(index)
        self._observers = {}
        with self.attached():
            yield
        # An exception in the passes skips this line, so an interrupted step leaves no partial record.
        self._steps.append(StepRecord(index, pieces, [item.record for item in self._observers.values()]))
        can_copy = self._copied_bytes + self._count_step_bytes() <= min(MAX_WEIGHT_BYTES, self._spare_bytes // 2)
        self._is_full = not can_copy or age == STEPS[-1]

    def _count_step_bytes(self) -> int:
        """Return the size of one step's copies of the weights."""
        return sum(self.model.parameters[name].nbytes for name in self._changing & self._described)

    def _find_skip_reason(self, index: int) -> Reason | None:
        if self._refusal:
            return self._refusal
        if unknown := sorted(self._changing - self._indices.keys()):
            return Reason.of("conformance_unknown_parameter", name=unknown[0])
        if index > 0 and self._count_step_bytes() > self._spare_bytes:
            return Reason.of("conformance_no_copy", step=index + 1)
        return None

    def _copy_weights(self, index: int) -> list[Piece]:
        """Describe the weights, and copy those that may differ from their initial values."""
        pieces = []
        for name, number in self._indices.items():
            if name in self._described and (name in self._changing or not self._steps):
                # The reference builds the initial and the frozen weights itself, so these need only a digest.
                is_copied = index > 0 and name in self._changing
                value = self.model.transfer.read(name) if is_copied else self.model.transfer.get_value(name)
                start = self.file.append(to_host(value)) if is_copied else None
                sample = _sample_elements(value)
                digest = recordings.digest_elements(sample, has_half_storage=name in self.model.half_stored)
                pieces.append(Piece(number, value.shape, *_locate(self.model.parameters[name]), digest, start))
                if is_copied:
                    self._copied_bytes += value.nbytes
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
            # A sketch is linear. With each tensor-parallel slice at its place in a tensor of zeros, the ranks' sketches
            # add up to the sketch of the whole gradient.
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
    """Records consecutive updates: the gradients that they get, and how they change the weights.

    If not all gradients fit, it records a sample of the weights that this rank updates.
    """

    def __init__(
        self, engine: Step, indices: Mapping[str, int], file: WeightsFile, spare_bytes: int, *, is_graph: bool
    ) -> None:
        self._engine = engine
        self._model = engine.model
        self._indices = indices
        self._file = file
        self._spare_bytes = spare_bytes
        weights = self._model.weights
        self.fits_all_gradients = sum(4 * item.size for item in weights) <= spare_bytes
        # User code may couple the weights' updates, and graph mode may slice a weight across ranks.
        self._can_sample = not (self._model.has_custom_update or is_graph)
        recorded = weights if self.fits_all_gradients else _sample_weights(self._model.update.updated, spare_bytes)
        self.names = [item.name for item in recorded]
        self._update_bytes = sum(4 * item.size for item in recorded)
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
        has_sample = self._can_sample and index == 0
        if self._update_bytes > self._spare_bytes or not (self.fits_all_gradients or has_sample):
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
        # An optimizer is not linear, so the reference needs whole gradients to repeat the update, not sketches.
        gradients = [self._describe(x, self._file.append(self._model.gradients[x] / scale)) for x in self.names]
        updated = {item.name for item in self._model.update.updated}
        before = {name: self._read_weight(name) for name in self.names if name in updated}
        clipped: list[tuple[Piece, bytes]] = []
        # The optimizer runs during this yield, and the callback gets its gradients after clipping.
        yield lambda tensors: clipped.extend(self._sketch_clipped(tensors, before))
        changes = [(self._describe(name), sketch(self._read_weight(name) - x).tobytes()) for name, x in before.items()]
        is_sampled = not self.fits_all_gradients
        norm = math.sqrt(stats.squares) / float(scale) if is_sampled and stats.squares is not None else None
        self.records.append(OptimizerUpdate(step, gradients, changes, clipped, is_sampled, norm))
        is_full = (len(self.records) + 1) * self._update_bytes > self._spare_bytes
        if is_full or len(self.records) == UPDATES:
            self.stop()

    def _sketch_clipped(self, gradients: Sequence[Tensor], names: Collection[str]) -> Iterator[tuple[Piece, bytes]]:
        for weight, gradient in zip(self._model.update.updated, gradients, strict=True):
            if weight.name in names:
                values = sketch(read_tensor(gradient)) / np.float32(self._model.scale)
                yield self._describe(weight.name), values.tobytes()

    def _read_weight(self, name: str) -> Array:
        return self._model.transfer.read(name).astype(np.float32)

    def _describe(self, name: str, start: int | None = None) -> Piece:
        parameter = self._model.parameters[name]
        return Piece(self._indices[name], tuple(parameter.shape), *_locate(parameter), 0, start)


def _sample_weights(weights: Sequence[Parameter], spare_bytes: int) -> list[Parameter]:
    """Return one weight of each shape, from the smallest on, as long as the gradients of all updates fit."""
    sample = []
    for item in sorted({tuple(item.shape): item for item in weights}.values(), key=lambda item: item.size):
        spare_bytes -= UPDATES * 4 * item.size
        if spare_bytes >= 0:
            sample.append(item)
    return sample


def _sample_elements(value: Value) -> Array:
    """Return the elements that a weight's digest covers. A simulated device cannot gather bfloat16."""
    positions = recordings.select_elements(value.size)
    is_large = value.size > MAX_DOWNLOADED_ELEMENTS and is_floating(value.dtype)
    if isinstance(value, DeviceArray) and is_large and not is_cpu_target():
        return read_tensor(select_rows(value.tensor.reshape(-1), make_tensor(positions)))
    return np.asarray(to_host(value).flat[positions])


def _read_loss_form(model: Model, *, is_training: bool) -> bool | None:
    """Return whether the job reads a pair of scalars as (sum, weight), or None if the loss has returned no pair."""
    reader = model.network.loss_readers[is_training]
    return reader.reads_weight if reader.has_read_weight else None


def record_evaluation(engine: Step, *, is_graph: bool) -> EvaluationRecord | None:
    """Run the job's evaluation on a few batches. Model-parallel ranks do not, since not all of them may record."""
    program = engine.model.program
    batch = engine.sampling.shard_batch
    if program.evaluate is None or engine.model.mesh.layout.network > 1:
        return None
    feed, batches = open_evaluation(program, batch)
    count = batches.count
    numbers = select_evaluation_batches(count)
    if is_graph and feed.has_collate:  # other shapes would have to be compiled
        numbers = sorted({0, count - 1})
    records = []
    digests = {}
    deadline = time.monotonic() + EVALUATION_SECONDS
    for number in numbers:
        with engine.model.restoring_buffers():
            found = evaluate(engine, count, batch, (number, number + 1))
        is_filled = program.drop_remainder and batches.is_short(number)  # it is computed in several passes
        if found and not is_filled:
            records.append(found[0])
            digests[number] = recordings.digest_samples(engine.last_batch)
        if time.monotonic() > deadline:
            break
    engine.drop_metrics()
    if not records:  # every part is shorter than a batch
        return None
    metrics = aggregate_metrics(StepRecords(pack_records(records)), EVALUATION_PREFIX)
    metrics = {name.removeprefix(EVALUATION_PREFIX): value for name, value in metrics.items()}
    return EvaluationRecord(digests, metrics, _read_loss_form(engine.model, is_training=False))


def _locate(parameter: Parameter) -> tuple[int, int]:
    """Return the axis and the offset of a slice within the whole parameter."""
    info = get_slice_info(parameter)
    return (0, 0) if info is None else (info.axis, info.offset)


class PassRecorder:
    """Records which random numbers a micro-batch used, and the outputs of its blocks. See PassObserver."""

    def __init__(self, number: int, generators: Mapping[Hashing, int | None], *, has_outputs: bool = True) -> None:
        self.record = Pass(number)
        self._has_outputs = has_outputs
        self._generators = generators
        self._keyed: dict[Hashing, tuple[tuple[int, ...], int]] = {}
        self._seeded: tuple[tuple[int, ...], int] | None = None

    def note_reseed(self, position: Sequence[int], keys: Mapping[Hashing, int], seed: int) -> None:
        """Begin a new stretch of random numbers, with the keys and the seed that it is about to get."""
        self._close_segment()
        self._seeded = tuple(position), seed
        self.note_keys(position, keys)

    def note_keys(self, position: Sequence[int], keys: Mapping[Hashing, int]) -> None:
        """Take the keys that generators are about to get."""
        for cell, key in keys.items():
            self._close_draws(cell)
            self._keyed[cell] = tuple(position), key & MASK

    def note_outputs(self, index: int, block: str, outputs: Sequence[Value]) -> None:
        """Record a sketch of the call's first floating-point output."""
        first = next((item for item in outputs if is_floating(item.dtype)), None)
        if first is not None and self._has_outputs:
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
            # If the generators still have the state that the seed gave them, the program has drawn nothing.
            if end != digest_global_generators(seed):
                self.record.segments.append(GeneratorSegment(position, seed, end))

    def _close_draws(self, cell: Hashing) -> None:
        if cell not in self._keyed:
            return
        position, first = self._keyed.pop(cell)
        key = first
        last = int(read_tensor(cell.key)[0]) & MASK
        count = 0
        # Each draw advances the key by a fixed function, so the keys show the number of draws without a counter.
        while key != last and count < MAX_DRAWS:
            key = advance_key(key)
            count += 1
        generator = self._generators.get(cell)
        if count and generator is not None:
            self.record.draws.append(Draws(position, str(cell.layer), generator, first, count))
