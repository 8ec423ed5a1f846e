"""Recording of consecutive steps of an elastic script: its workers' batches, its state, and what its callbacks get."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.protocol import Work
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.executor import BackwardResult, MicroBatch
from workers.compute.engine.observers import ExecutorWrapper
from workers.compute.engine.step import Step
from workers.compute.internals.plain_loop import observing_step_ends
from workers.compute.rng.dropout import keys
from workers.compute.transport.pipeline import Boundary
from workers.conformance.budget import refuse_large_script
from workers.conformance.recorder import PassRecorder, ProgramInventory
from workers.conformance.recordings import (
    RankRecording,
    ScriptRecording,
    StateRecord,
    WeightsFile,
    WorkerBatch,
    average_reported,
    sketch,
)
from workers.conformance.samples import pack_column
from workers.numerics.records import StepRecords
from workers.numerics.update_stats import UpdateStats

STEPS = 16
MAX_BYTES = 256 << 20
"""A step after the first is recorded only while the copies of the state and the batches stay within this size."""
INITIAL_COPIES = 4
"""The script creates the initial state itself. It is copied only if this many copies fit, in case it varies."""
STATE_PREFIXES = "optimizer/", "extra/"


class ScriptRecorder(ExecutorWrapper):
    """Has the interface of Recorder. Each rank records its own workers, and the one with `has_state` also the state."""

    needs_all_gradients = False

    def __init__(
        self, engine: Step, inventory: ProgramInventory, spare_bytes: int, work: Work, *, has_state: bool
    ) -> None:
        super().__init__(engine)
        self._inventory = inventory
        self._work = work
        self._generators = inventory.number_generators(self.model)
        self._keys = list(self.model.parameters) if has_state else []
        self._state_bytes = sum(self.model.parameters[key].nbytes for key in self._keys)
        self._spare_bytes = spare_bytes
        self._limit = min(MAX_BYTES, spare_bytes // 2)
        self._first_step = 0
        self._observers: dict[int, PassRecorder] = {}
        self._batches: list[list[WorkerBatch]] = []
        self._batch_bytes = 0
        self._states: list[dict[str, StateRecord]] = []
        self._reported: dict[int, list[float | None]] = {}
        self._skip_reason = NOTHING
        self._callback_observer = ExitStack()
        self._callback_observer.enter_context(observing_step_ends(self._note_outputs))
        self.file = WeightsFile()
        self.is_complete = False

    def finish(self) -> RankRecording:
        """Stop recording, and return the records of the completed steps."""
        self._engine.observe_update = None
        self._callback_observer.close()
        if self._skip_reason:
            return RankRecording([], [], (str(self._skip_reason), self._skip_reason.parts))
        script = ScriptRecording(
            self._first_step,
            self._work.steps or 0,
            self._engine.sampling.steps_per_epoch,
            is_cpu_target(),
            self._batches,
            self._states,
            self._reported,
        )
        dropouts = sorted(self._inventory.dropouts.values())
        return RankRecording([], [], dropouts=dropouts, script=script if self._batches else None)

    def note_records(self, index: int, records: StepRecords) -> None:
        """Do nothing: the losses are recorded where the callbacks get them."""

    @contextmanager
    def recording(self, index: int) -> Iterator[None]:
        """Record the passes that the step with this index computes within the context, and then its update."""
        if not self._batches:
            self._begin(index)
        if index != self._first_step + len(self._batches) or self._skip_reason:  # a step was dropped or is repeated
            self.is_complete = True
            yield
            return
        self._observers = {}
        with self.attached():
            yield
        self._engine.observe_update = self._recording_update

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Run a worker's forward pass, and record its batch."""
        if not self._batches:
            refusal = refuse_large_script(self._inventory.matrix_elements, batch.arrays, self._work.shards)
            self._skip_reason = self._skip_reason or refusal
        observer = PassRecorder(batch.key[-1], self._generators, has_outputs=False)
        observer.record.columns = [] if self._skip_reason else [*map(pack_column, batch.arrays)]
        self._observers[batch.key[-1]] = observer
        boundary = self._executor.forward(self._wrap(batch), run, received)
        observer.close()
        return boundary

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run a worker's backward pass, and complete the record of its random numbers."""
        observer = self._observers[batch.key[-1]]
        if self._work.execution == "graph":  # the backward graph includes the forward pass, and gets all keys at once
            cells = self.model.network.generators
            observer.note_keys((), dict(zip(cells, map(int, keys(*batch.key, cells)), strict=True)))
        result = self._executor.backward(self._wrap(batch), run, received)
        observer.close()
        return result

    def _wrap(self, batch: MicroBatch) -> MicroBatch:
        observer = self._observers[batch.key[-1]]
        return replace(batch, report=lambda activity: observer.report(batch.report, activity), observer=observer)

    def _begin(self, index: int) -> None:
        self._first_step = index
        if self._state_bytes > self._spare_bytes:
            self._skip_reason = Reason.of("conformance_script_memory")
            return
        self.file = WeightsFile()
        self._states = [self._read_state(is_copied=index > 0 or INITIAL_COPIES * self._state_bytes <= self._limit)]

    @contextmanager
    def _recording_update(self, step: int, stats: UpdateStats) -> Iterator[None]:
        self._engine.observe_update = None
        yield
        batches = [self._describe_batch(step, worker) for worker in self._observers]
        step_bytes = sum(len(column.data) for batch in batches for column in batch.columns)
        self._batches.append(batches)
        self._batch_bytes += step_bytes
        next_bytes = self.file.size + self._state_bytes + self._batch_bytes + step_bytes
        self.is_complete = len(self._batches) == STEPS or next_bytes > self._limit or bool(self._skip_reason)
        self._states.append(self._read_state(is_copied=not self.is_complete))

    def _describe_batch(self, step: int, worker: int) -> WorkerBatch:
        sampling = self._engine.sampling
        ids = sampling.ids(step, worker).tolist() if worker == 0 else []
        rows = self._engine.feed.name_rows(ids, sampling.epoch_of(step))
        record = self._observers[worker].record
        return WorkerBatch(worker, record.columns, rows, record.draws, record.segments)

    def _read_state(self, *, is_copied: bool) -> dict[str, StateRecord]:
        state: dict[str, StateRecord] = {}
        for key in self._keys:
            array = self.model.transfer.read(key)
            name = next((key.removeprefix(prefix) for prefix in STATE_PREFIXES if key.startswith(prefix)), key)
            start = self.file.append(array) if is_copied else None
            record = StateRecord(array.shape, array.dtype.name, sketch(array, np.float64).tobytes(), start)
            state.setdefault(name, record)
        return state

    def _note_outputs(self, steps: int, outputs: Any) -> None:
        if self._first_step < steps <= self._first_step + len(self._batches):
            self._reported[steps - 1] = average_reported(outputs)
