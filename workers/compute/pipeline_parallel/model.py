"""The model of a pipeline-parallel rank: its virtual stages and their communication.

Before the first generation there are no peers, so dummy tensors replace incoming activations and gradients.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from mindspore import Parameter, nn

from workers.collectives.pipe import Pipe
from workers.collectives.row import Row
from workers.compute.cells.chain import Run
from workers.compute.cells.graphs import Evaluate
from workers.compute.cells.parameters import parts
from workers.compute.engine.model import Array, Model, ShardOutput
from workers.compute.optimizers.sharding import Placement
from workers.compute.pipeline_parallel.partition import Stage, keep, samples_like
from workers.compute.pipeline_parallel.stage_graphs import LastStage, StageBackward, StageForward
from workers.numerics.flat_buffer import FlatLayout, lay_out
from workers.program import Program
from workers.wire.protocol import Precision

EVALUATION = -1
"""The micro-batch index used for evaluation batches."""


class StagedModel(Model):
    """One rank's pipeline stage, or its virtual stages under the interleaved schedule."""

    def __init__(
        self, program: Program, row: Row, placement: Placement, stages: Sequence[Stage], precision: Precision
    ) -> None:
        self.stages, self._cells = stages, list[Run]()
        self.pipe = Pipe(row.zeros, np.float16 if precision.activations == "fp16" else np.float32)
        super().__init__(program, row.zeros, placement, precision)
        self._forwards = [StageForward(cells).set_train() for cells in self._cells]

    def _keep(self, program: Program) -> Program:
        kept, self._cells = keep(program, self.stages)
        self._parts = parts(kept)
        self._modes = [replace(modes, network=part) for modes, part in zip(self._modes, self._parts, strict=False)]
        here = {id(cell) for part in self._parts for _, cell in part.cells_and_names()}
        self.dropouts = tuple(cell for cell in self.dropouts if id(cell) in here or cell in self.shared_draws)
        return kept

    def _networks(self) -> Sequence[nn.Cell]:
        return self._cells

    def _is_spread(self) -> bool:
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
                graph = LastStage(program, weights, self.scale, self.moving)
            else:
                graph = StageBackward(cells, weights, is_first=stage.is_first)
            found.append((graph.set_train(), weights))
        return tuple(found)

    def _layouts(self) -> tuple[FlatLayout, ...]:
        if len(self.stages) == 1:
            return super()._layouts()
        return tuple(map(self._layout_of, self._cells, (weights for _, weights in self._graphs)))

    def _layout_of(self, cells: Run, weights: Sequence[Parameter]) -> FlatLayout:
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
            x = arrays[0] if stage.is_first else self.take_input(run, EVALUATION, len(arrays[0]))
            if stage.is_last:
                return super().evaluate((x, *arrays[1:]))
            self.give_output(run, EVALUATION, self._run_evaluation((x,), run).asnumpy())
        assert self.program.evaluate is not None, "there is an evaluation"
        return (0.0,) * len(self.program.evaluate.names)

    def take_input(self, run: int, shard: int, count: int) -> Array:
        """Receive the activations of `count` samples from the previous stage."""
        stage = self.stages[run]
        if not self.pipe.is_open:
            return samples_like(stage.takes, count)
        return self.pipe.take(self.pipe.before, ("input", stage.number, shard))

    def take_gradient(self, run: int, shard: int, count: int) -> Array:
        """Receive the output gradient from the next stage."""
        stage = self.stages[run]
        if not self.pipe.is_open:
            return samples_like(stage.gives, count)
        return self.pipe.take(self.pipe.after, ("gradient", stage.number, shard))

    def give_output(self, run: int, shard: int, activations: Array) -> None:
        """Send activations to the next stage."""
        if self.pipe.is_open:
            self.pipe.give(self.pipe.after, ("input", self.stages[run].number + 1, shard), activations)

    def give_gradient(self, shard: int, output: ShardOutput) -> None:
        """Send the input gradient to the previous stage."""
        if self.pipe.is_open and output.of_input:
            number = self.stages[output.run].number - 1
            self.pipe.give(self.pipe.before, ("gradient", number, shard), output.of_input[0].asnumpy())
