"""Recording of one micro-batch's blocks in place of whole passes, for a model that exceeds the check's budget."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import msgspec

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.blocks.executor import BlockExecutor
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.step import Step
from workers.compute.transport.pipeline import Boundary
from workers.conformance.block_calls import CallRecorder
from workers.conformance.budget import CheckScope
from workers.conformance.costs import plan_scope
from workers.conformance.recorder import STEPS, PassRecorder, ProgramInventory, Recorder
from workers.conformance.recordings import BlockSelection, RankRecording, StepRecord


def create_block_recorder(engine: Step, inventory: ProgramInventory, spare_bytes: int) -> Recorder:
    """Return the recorder for a job in blocks or eager mode, by what its comparison would cost."""
    executor = engine.executor
    assert isinstance(executor, BlockExecutor)
    scope = plan_scope(executor)
    if scope.blocks:
        return BlockRecorder(engine, executor, inventory, spare_bytes, scope)
    return Recorder(engine, inventory, spare_bytes, is_graph=False, refusal=scope.skip_reason)


class BlockRecorder(Recorder):
    """Records the blocks of `scope` in the first step that does not overflow, and the first updates."""

    def __init__(
        self, engine: Step, executor: BlockExecutor, inventory: ProgramInventory, spare_bytes: int, scope: CheckScope
    ) -> None:
        super().__init__(engine, inventory, spare_bytes, is_graph=False)
        self._block_executor = executor
        self._scope = scope
        self._read = {name for item in scope.blocks for name in item.parameters}
        self._described &= {*self._read, *self._extra_state, *self._updates.names}
        self._calls: CallRecorder | None = None
        self._sample_elements = 0
        """The size of the micro-batch that `_calls` records."""
        self._completed_calls: CallRecorder | None = None
        self._loss_scale = 0.0
        """That of the previous step, if it may be recorded again."""

    def finish(self) -> RankRecording:
        """See Recorder.finish. Tensor-parallel ranks have the same inputs and outputs, so only one stores them."""
        if (calls := self._completed_calls) is not None:
            [record] = self._steps[-1].passes
            record.block_gradients = calls.gradients
            if self.model.mesh.tensor_rank == 0:
                record.blocks = calls.records
                record.start = self.file.extend(calls.file)
        selection = self._describe_selection() if self._skip_reason is None else None
        return msgspec.structs.replace(super().finish(), selection=selection)

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """See Executor.forward. The largest micro-batch is kept, since a kernel may be wrong only for long ones."""
        number = batch.key[-1]
        elements = sum(array.size for array in batch.arrays)
        if elements > self._sample_elements and self.model.mesh.weight_rank == 0:
            self._sample_elements = elements
            self._observers = {number: PassRecorder(number, self._generators, has_outputs=False)}
            self._record_samples(self._observers[number].record, batch.arrays)
            self._calls = CallRecorder([item.block for item in self._scope.blocks], self._find_index)
        if self._calls is None or number not in self._observers:
            return self._executor.forward(batch, run, received)
        self._block_executor.observe_call = self._calls.observe_call
        try:
            boundary = self._executor.forward(self._observe(batch, self._observers[number]), run, received)
        finally:
            self._block_executor.observe_call = None
        self._observers[number].close()
        return boundary

    def _has_all_steps(self) -> bool:
        """An overflow has lowered the loss scale, and left the weights as they were."""
        return bool(self._steps) and self.model.loss_scale >= self._loss_scale

    @contextmanager
    def _recording_passes(self, index: int, age: int) -> Iterator[None]:
        if self._has_all_steps():
            self._loss_scale = 0.0
            yield
            return
        pieces = [] if self._steps else self._copy_weights(index)
        self._observers = {}
        self._sample_elements = 0
        with self.attached():
            yield
        self._steps.append(StepRecord(index, pieces, [item.record for item in self._observers.values()]))
        self._completed_calls = self._calls
        self._loss_scale = self.model.loss_scale if age < STEPS[-1] else 0.0

    def _find_skip_reason(self, index: int) -> Reason | None:
        if unknown := sorted(name for name in self._read if self._inventory.find(self._parameters[name]) is None):
            return Reason.of("conformance_unknown_parameter", name=unknown[0])
        if sum(item.recorded_bytes for item in self._scope.blocks) > self._spare_bytes:
            return Reason.of(Code.CONFORMANCE_NO_MEMORY)
        return super()._find_skip_reason(index)

    def _observe(self, batch: MicroBatch, observer: PassRecorder) -> MicroBatch:
        return replace(batch, report=partial(observer.report, batch.report), observer=observer)

    def _describe_selection(self) -> BlockSelection | None:
        if not self._steps:
            return None
        scope = self._scope
        parameters = {item.block: sorted(map(self._find_index, item.parameters)) for item in scope.blocks}
        infos = self._block_executor.traced.trace.parameters
        trained = frozenset(self._find_index(name) for name in self._read if infos[name].is_trained)
        cost = str(scope.pass_cost), scope.pass_cost.parts
        return BlockSelection(parameters, trained, max(item.memory_bytes for item in scope.blocks), cost)

    def _find_index(self, name: str) -> int:
        index = self._inventory.find(self._parameters[name])
        assert index is not None, "the check of a block with an unknown parameter is skipped"
        return index
