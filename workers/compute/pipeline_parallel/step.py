"""Execution of a pipeline schedule for one training step.

The last stage runs backward immediately. Other stages keep only each micro-batch's input and recompute the forward pass
during the backward pass.
"""

import time
from collections.abc import Callable, Iterator, Sequence

from workers.collectives.port import Group
from workers.collectives.row import Row
from workers.compute.engine.model import Array, ShardOutput
from workers.compute.engine.step import Step
from workers.compute.pipeline_parallel.model import StagedModel
from workers.data.feed import Fed, Feed
from workers.numerics.sampling import Sampling
from workers.numerics.schedules import FORWARD, Backward, Forward, passes
from workers.numerics.seating import Place
from workers.program import Context
from workers.wire.activity import Activity, ActivityPage
from workers.wire.headers import ShardRecord


class StagedStep(Step):
    """The training step of a pipeline-parallel rank."""

    def __init__(
        self, model: StagedModel, feed: Feed, sampling: Sampling, context: Context, pace: float, row: Row
    ) -> None:
        super().__init__(model, feed, sampling, context, pace / len(model.stages), row)
        self._model = model

    @property
    def load(self) -> float:
        """See Step.load."""
        return self.row.load * sum(stage.load for stage in self._model.stages)

    def enter(self, group: Group, place: Place, page: ActivityPage) -> None:
        """See Step.enter."""
        super().enter(group, place, page)
        self._model.pipe.enter(group, place.before, place.after, page)

    def _outputs(
        self, step: int, shards: range, page: ActivityPage, look: Callable[[], None]
    ) -> Iterator[tuple[ShardOutput, ShardRecord]]:
        stages, inputs = self._model.stages, dict[tuple[int, int], Sequence[Array]]()
        first, ranks = stages[0], stages[0].stages // len(stages)
        for each in passes(first.schedule, ranks, first.number, shards):
            look()
            is_last = stages[each.run].is_last
            match each:
                case Forward(shard, run) if not is_last:
                    inputs[run, shard] = self._go_forward(step, shard, run, page)
                case Backward(shard, run) if not is_last:
                    yield self._go_backward((step, shard), run, inputs.pop((run, shard)), page)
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

    def _shard(self, step: int, shard: int, page: ActivityPage) -> tuple[ShardOutput, ShardRecord]:
        """Compute the last stage's loss and gradients."""
        output, record = super()._shard(step, shard, page)
        self._model.give_gradient(shard, output)
        return output, record

    def _fetch(self, step: int, shard: int) -> Fed:
        """Return the last stage's inputs: received activations and the micro-batch's labels."""
        fed = super()._fetch(step, shard)
        waited = self._model.pipe.waited
        given = self._model.take_input(-1, shard, len(fed.ids))
        self.clock.fetch -= self._model.pipe.waited - waited  # waiting for activations is not reading samples
        return Fed(fed.ids, (given, *fed.arrays[1:]))

    def _go_forward(self, step: int, shard: int, run: int, page: ActivityPage) -> Sequence[Array]:
        """Run the forward pass, send the activations, and return the input for recomputation."""
        page.enter(Activity.FETCH, step)
        if self._model.stages[run].is_first:
            given = super()._fetch(step, shard).arrays[:1]
        else:
            given = (self._model.take_input(run, shard, len(self.sampling.ids(step, shard))),)
        began = time.perf_counter()
        before = self._buffers()
        activations = self._run(self._model.forward, given, (step, shard), page, run)
        self._reset(before)  # buffer updates count once, in the recomputation
        self.clock.graph += time.perf_counter() - began
        self._pause(FORWARD)
        self._model.give_output(run, shard, activations)
        return given

    def _go_backward(
        self, at: tuple[int, int], run: int, given: Sequence[Array], page: ActivityPage
    ) -> tuple[ShardOutput, ShardRecord]:
        step, shard = at
        samples = len(self.sampling.ids(step, shard))
        arrays = (*given, self._model.take_gradient(run, shard, samples))
        began = time.perf_counter()
        output = self._run(self._model.gradient, arrays, at, page, run)
        self.clock.graph += time.perf_counter() - began
        self._pause(1 - FORWARD)
        self._model.give_gradient(shard, output)
        # A placeholder with neutral weight. Only the last stage's records are reported.
        return output, ShardRecord(shard, samples, 0.0, 1.0, b"", {})
