"""Pipeline-parallel execution: a rank's stages, their communication, and the schedule of one training step.

The last stage runs backward immediately. Other stages keep only each micro-batch's input and recompute the forward pass
during the backward pass. Before the first generation, dummy tensors replace incoming activations and gradients.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np
from mindspore import Parameter, nn

from workers.collectives.group import Group
from workers.collectives.pipe import StageChannel
from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.compute.cells.chain import CellSequence
from workers.compute.cells.graphs import Evaluate
from workers.compute.cells.parameters import get_root_cells
from workers.compute.engine.evaluation import batches_of_each_size
from workers.compute.engine.model import Array, MicroBatchOutput, Model
from workers.compute.engine.step import Step
from workers.compute.optimizers.sharding import Placement
from workers.compute.pipeline_parallel.partition import Stage, find_stages, make_dummy_tensor, select_stages
from workers.compute.pipeline_parallel.stage_graphs import LastStage, StageBackward, StageForward
from workers.data.feed import Feed, LoadedBatch
from workers.numerics.flat_buffer import FlatLayout, lay_out
from workers.numerics.mesh import RankGroups
from workers.numerics.sampling import Sampling
from workers.numerics.schedules import FORWARD, Backward, Forward, count_virtual_stages, schedule_passes
from workers.program import Context, Program
from workers.storage.folder import open_storage
from workers.storage.lineage import folder
from workers.wire.activity import Activity, ActivityPage
from workers.wire.headers import ShardRecord
from workers.wire.protocol import Precision, Work

EVALUATION = -1
"""The micro-batch index used for evaluation batches."""


class PipelineModel(Model):
    """One rank's pipeline stage, or its virtual stages under the interleaved schedule."""

    def __init__(
        self,
        program: Program,
        tp_group: TensorParallelGroup,
        placement: Placement,
        stages: Sequence[Stage],
        precision: Precision,
    ) -> None:
        self.stages, self._cells = stages, list[CellSequence]()
        self.pipe = StageChannel(tp_group.zeros, np.float16 if precision.activations == "fp16" else np.float32)
        super().__init__(program, tp_group.zeros, placement, precision)
        self._forwards = [StageForward(cells).set_train() for cells in self._cells]

    def _keep(self, program: Program) -> Program:
        kept, self._cells = select_stages(program, self.stages)
        self._parts = get_root_cells(kept)
        self._modes = [replace(modes, network=part) for modes, part in zip(self._modes, self._parts, strict=False)]
        here = {id(cell) for part in self._parts for _, cell in part.cells_and_names()}
        self.dropouts = tuple(cell for cell in self.dropouts if id(cell) in here or cell in self.shared_generators)
        return kept

    def _networks(self) -> Sequence[nn.Cell]:
        return self._cells

    def _is_partitioned(self) -> bool:
        return True

    def _make_graphs(self) -> tuple[tuple[nn.Cell, Sequence[Parameter]], ...]:
        found = []
        for stage, cells in zip(self.stages, self._cells, strict=True):
            own = {id(item) for item in cells.get_parameters()}
            if stage.is_last and isinstance(self.program.loss, nn.Cell):
                own |= {id(item) for item in self.program.loss.get_parameters()}
            weights = [item for item in self._differentiated if id(item) in own]
            if stage.is_last:
                program = replace(self.program, network=cells)
                graph = LastStage(program, weights, self.scale, self.scaler)
            else:
                graph = StageBackward(cells, weights, is_first=stage.is_first)
            found.append((graph.set_train(), weights))
        return tuple(found)

    def _layouts(self) -> tuple[FlatLayout, ...]:
        if len(self.stages) == 1:
            return super()._layouts()
        return tuple(map(self._layout_of, self._cells, (weights for _, weights in self._graphs)))

    def _layout_of(self, cells: CellSequence, weights: Sequence[Parameter]) -> FlatLayout:
        names = {item.name for item in (*cells.get_parameters(), *weights)}
        return lay_out([(slot.name, slot.kind, slot.shape) for slot in self.layout.slots if slot.name in names])

    def _evaluation_graphs(self) -> Iterator[nn.Cell]:
        for stage, cells in zip(self.stages, self._cells, strict=True):
            program = replace(self.program, network=cells)
            yield Evaluate(program) if stage.is_last else StageForward(cells)

    def forward(self, arrays: Sequence[Array], run: int) -> Array:
        """Run a virtual stage's forward pass and return its activations."""
        given: Array = self._run(self._forwards[run], arrays).asnumpy()
        return given

    def evaluate(self, arrays: Sequence[Array]) -> tuple[float, ...]:
        """Do this rank's part of an evaluation batch; only the last stage returns its sums, others zeros."""
        for run, stage in enumerate(self.stages):
            x = arrays[0] if stage.is_first else self.receive_input(run, EVALUATION, len(arrays[0]))
            if stage.is_last:
                return super().evaluate((x, *arrays[1:]))
            self.send_output(run, EVALUATION, self._run_evaluation((x,), run).asnumpy())
        assert self.program.evaluate is not None, "there is an evaluation"
        return (0.0,) * len(self.program.evaluate.names)

    def receive_input(self, run: int, shard: int, count: int) -> Array:
        """Receive the activations of `count` samples from the previous stage."""
        stage = self.stages[run]
        if not self.pipe.is_open:
            return make_dummy_tensor(stage.takes, count)
        return self.pipe.receive(self.pipe.before, ("input", stage.number, shard))

    def receive_gradient(self, run: int, shard: int, count: int) -> Array:
        """Receive the output gradient from the next stage."""
        stage = self.stages[run]
        if not self.pipe.is_open:
            return make_dummy_tensor(stage.gives, count)
        return self.pipe.receive(self.pipe.after, ("gradient", stage.number, shard))

    def send_output(self, run: int, shard: int, activations: Array) -> None:
        """Send activations to the next stage."""
        if self.pipe.is_open:
            self.pipe.send(self.pipe.after, ("input", self.stages[run].number + 1, shard), activations)

    def send_gradient(self, shard: int, output: MicroBatchOutput) -> None:
        """Send the input gradient to the previous stage."""
        if self.pipe.is_open and output.of_input:
            number = self.stages[output.run].number - 1
            self.pipe.send(self.pipe.before, ("gradient", number, shard), output.of_input[0].asnumpy())


class PipelineStep(Step):
    """The training step of a pipeline-parallel rank."""

    def __init__(
        self,
        model: PipelineModel,
        feed: Feed,
        sampling: Sampling,
        context: Context,
        pace: float,
        tp_group: TensorParallelGroup,
    ) -> None:
        super().__init__(model, feed, sampling, context, pace / len(model.stages), tp_group)
        self._model = model

    @property
    def load(self) -> float:
        """See Step.load."""
        return self.tp_group.load * sum(stage.load for stage in self._model.stages)

    def enter(self, group: Group, groups: RankGroups, page: ActivityPage) -> None:
        """See Step.enter."""
        super().enter(group, groups, page)
        self._model.pipe.enter(group, groups.before, groups.after, page)

    def _outputs(
        self, step: int, shards: range, page: ActivityPage, poll: Callable[[], None]
    ) -> Iterator[tuple[MicroBatchOutput, ShardRecord]]:
        stages, inputs = self._model.stages, dict[tuple[int, int], Sequence[Array]]()
        first, ranks = stages[0], stages[0].stages // len(stages)
        for each in schedule_passes(first.schedule, ranks, first.number, shards):
            poll()
            is_last = stages[each.run].is_last
            match each:
                case Forward(shard, run) if not is_last:
                    inputs[run, shard] = self._run_forward(step, shard, run, page)
                case Backward(shard, run) if not is_last:
                    yield self._run_backward((step, shard), run, inputs.pop((run, shard)), page)
                case Backward(shard):
                    yield self._shard(step, shard, page)
                case Forward():
                    pass
        self.end_exchanges()

    def end_exchanges(self) -> None:
        """See Step.end_exchanges."""
        super().end_exchanges()
        self._model.pipe.drain()
        self.clock.bubble = self._model.pipe.waited

    def _shard(self, step: int, shard: int, page: ActivityPage) -> tuple[MicroBatchOutput, ShardRecord]:
        """Compute the last stage's loss and gradients."""
        output, record = super()._shard(step, shard, page)
        self._model.send_gradient(shard, output)
        return output, record

    def _fetch(self, step: int, shard: int) -> LoadedBatch:
        """Return the last stage's inputs: received activations and the micro-batch's labels."""
        fed = super()._fetch(step, shard)
        waited = self._model.pipe.waited
        given = self._model.receive_input(-1, shard, len(fed.ids))
        self.clock.fetch -= self._model.pipe.waited - waited  # waiting for activations is not reading samples
        return LoadedBatch(fed.ids, (given, *fed.arrays[1:]))

    def _run_forward(self, step: int, shard: int, run: int, page: ActivityPage) -> Sequence[Array]:
        """Run the forward pass, send the activations, and return the input for recomputation."""
        page.enter(Activity.FETCH, step)
        if self._model.stages[run].is_first:
            given = super()._fetch(step, shard).arrays[:1]
        else:
            given = (self._model.receive_input(run, shard, len(self.sampling.ids(step, shard))),)
        began = time.perf_counter()
        before = self._buffers()
        activations = self._run(self._model.forward, given, (step, shard), page, run)
        self._reset(before)  # buffer updates count once, in the recomputation
        self.clock.graph += time.perf_counter() - began
        self._pause(FORWARD)
        self._model.send_output(run, shard, activations)
        return given

    def _run_backward(
        self, at: tuple[int, int], run: int, given: Sequence[Array], page: ActivityPage
    ) -> tuple[MicroBatchOutput, ShardRecord]:
        step, shard = at
        samples = len(self.sampling.ids(step, shard))
        arrays = (*given, self._model.receive_gradient(run, shard, samples))
        began = time.perf_counter()
        output = self._run(self._model.gradient, arrays, at, page, run)
        self.clock.graph += time.perf_counter() - began
        self._pause(1 - FORWARD)
        self._model.send_gradient(shard, output)
        # A placeholder with neutral weight. Only the last stage's records are reported.
        return output, ShardRecord(shard, samples, 0.0, 1.0, b"", {})


def build_stages(
    work: Work, program: Program, feed: Feed, sampling: Sampling, tp_group: TensorParallelGroup, placement: Placement
) -> PipelineModel:
    """Return this rank's pipeline stages. Raises ProgramError if the network cannot be partitioned."""
    layout = work.layout
    # Cell costs depend on the tensor-parallel degree.
    name = "-".join(
        map(str, ("cut-into", layout.stages * count_virtual_stages(layout.schedule), layout.tensor, *layout.speeds))
    )
    key = f"{folder(work.job)}/{name}.json"
    batches = [*_batches(program, feed, sampling)]
    stages = find_stages(program, batches, placement.mesh, open_storage(work.storage), key)
    return PipelineModel(program, tp_group, placement, stages, work.precision)


def _batches(program: Program, feed: Feed, sampling: Sampling) -> Iterator[Sequence[Array]]:
    """Yield one batch of each size that a training or an evaluation has."""
    last = sampling.steps_per_epoch - 1
    known: set[int] = set()
    for ids in (sampling.ids(0, 0), sampling.ids(last, sampling.occupied(last) - 1)):
        if len(ids) not in known:
            known.add(len(ids))
            yield feed.fetch(ids, 0).arrays
    for arrays in batches_of_each_size(program, sampling.shard_batch):
        if len(arrays[0]) not in known:
            known.add(len(arrays[0]))
            yield arrays
