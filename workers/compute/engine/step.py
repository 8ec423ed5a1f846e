"""The local part of a training step: forward and backward passes, accumulation, clipping and optimizer update.

Only `apply` changes the state, so a step can be discarded at any earlier point. Buffers such as batch normalization
statistics are captured and reset after each micro-batch. The trainer runs the all-reduce between the two phases.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TypeVar

import numpy as np

from workers.collectives.all_gather import all_gather_weights
from workers.collectives.group import Group
from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.compute.engine.accumulation import GradientAccumulator, Pool, merge_virtual_stages
from workers.compute.engine.model import MicroBatchOutput, Model
from workers.compute.engine.side_effects import refuse_constant_noise
from workers.data.feed import Feed, LoadedBatch
from workers.data.seeding import seed_sample
from workers.messages.reason import Reason
from workers.numerics.clipping import compute_clip_factor, overflows, square_sum
from workers.numerics.flat_buffer import Floats
from workers.numerics.mesh import RankGroups
from workers.numerics.reduction import Subtree, cover
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, ids_digest
from workers.program import Context
from workers.wire.activity import Activity, ActivityPage
from workers.wire.headers import ShardRecord

Given = TypeVar("Given")
DATA_CHECK_STEPS = 100


@dataclass(frozen=True, slots=True)
class Computed:
    """A rank's partial gradient sums and micro-batch records for one step."""

    sums: Mapping[Subtree, Floats]
    records: tuple[ShardRecord, ...]


@dataclass(slots=True)
class Clock:
    """Cumulative seconds per step phase, read by step_times.py and the benchmarks."""

    fetch: float = 0.0
    """Reading samples."""
    graph: float = 0.0
    """Computing gradients."""
    paced: float = 0.0
    """The artificial delay set by `pace_ms`."""
    sum: float = 0.0
    """Local gradient accumulation."""
    exchange: float = 0.0
    """Sending, receiving, and waiting for peers."""
    wait: float = 0.0
    """The part of `exchange` that was waiting."""
    add: float = 0.0
    """Summation within the all-reduce."""
    apply: float = 0.0
    """The optimizer's graph."""
    row: float = 0.0
    """The part of `graph` spent in tensor-parallel all-reduces."""
    bubble: float = 0.0
    """The pipeline bubble: waiting for adjacent stages."""
    whole: float = 0.0
    """Total step time."""
    steps: int = 0
    shards: int = 0

    @property
    def over(self) -> float:
        """The remainder of `whole`, including trainer overhead and data loading."""
        parts = self.graph + self.paced + self.sum + self.exchange + self.add + self.apply
        return self.whole - parts

    def since(self, before: "Clock") -> "Clock":
        """Return what was spent since `before`, an earlier copy."""
        return Clock(*(getattr(self, name) - getattr(before, name) for name in self.__slots__))


class Step:
    """Computes and applies steps of one program on this rank."""

    def __init__(
        self,
        model: Model,
        feed: Feed,
        sampling: Sampling,
        context: Context,
        pace: float,
        tp_group: TensorParallelGroup | None = None,
    ) -> None:
        self.model = model
        self.feed = feed
        self.sampling = sampling
        self.pace = pace
        self.tp_group = tp_group or TensorParallelGroup()
        self.clock = Clock()
        self.is_probed = False
        """After the startup probe, the order in which graphs are compiled depends on the rank."""
        self._context = context
        self._pool = Pool(model.layout, model.flat)
        parts = model.layouts
        self._pools = [self._pool] if len(parts) == 1 else [Pool(each, each.empty) for each in parts]
        """One pool of accumulation buffers per virtual stage."""
        self._shapes: set[tuple[object, ...]] = set()
        """The (graph, input shapes) combinations that are already compiled."""

    def compute(self, step: int, shards: tuple[int, int], page: ActivityPage, poll: Callable[[], None]) -> Computed:
        """Compute and accumulate this rank's micro-batches. `poll` is polled between them and may raise to abort."""
        occupied = self.sampling.occupied(step)
        nodes, records = cover(occupied, *shards), list[ShardRecord]()
        sums = [GradientAccumulator(pool, nodes) for pool in self._pools]
        if (step + 1) % DATA_CHECK_STEPS == 0 or step + 1 == self._context.steps:
            page.enter(Activity.FETCH, step)
            self.feed.verify_first_batch()
        before = self._buffers()
        try:
            for output, record in self._outputs(step, range(shards[0], min(shards[1], occupied)), page, poll):
                leaf = self._leaf(output, record.samples, before)
                self._reset(before)
                began = time.perf_counter()
                sums[output.run].push(record.shard, leaf)
                self.clock.sum += time.perf_counter() - began
                if output.run in (-1, len(sums) - 1):  # only the last virtual stage reports the micro-batch
                    records.append(record)
                    self.clock.shards += 1
        except BaseException:
            for each in sums:
                each.release()
            raise
        finally:
            self._reset(before)
            self.clock.row = self.tp_group.seconds
        return Computed(self._whole(sums), tuple(records))

    @property
    def load(self) -> float:
        """This rank's fraction of its data-parallel replica's compute."""
        return self.tp_group.load

    def enter(self, group: Group, groups: RankGroups, page: ActivityPage) -> None:
        """Attach model-parallel communication to a generation's process group."""
        self.tp_group.enter(group, groups.tp_group, page)

    def end_exchanges(self) -> None:
        """Complete model-parallel communication and raise any deferred error."""
        self.tp_group.raise_deferred()

    def share(self, group: Group, groups: RankGroups, page: ActivityPage) -> None:
        """All-gather the updated weights if the optimizer is sharded (ZeRO-1)."""
        if self.model.others:
            with page.within(Activity.SEND):
                all_gather_weights(group, groups.zero_group, self.model.views, self.model.weight_shards)

    def release(self, buffers: list[Floats]) -> None:
        """Keep these flat vectors for the next step."""
        self._pool.free.extend(buffers)

    def drop_metrics(self) -> None:
        """Discard metrics that user code recorded outside a step, such as during evaluation."""
        self._context.take_metrics()

    def squares(self) -> dict[str, float]:
        """Return the sum of squares of each reduced gradient, if these are clipped, or the loss is scaled."""
        if self.model.program.clip_norm is None and self.model.scaler is None:
            return {}
        return {slot.name: square_sum(slot.view(self.model.reduced)) for slot in self.model.layout.gradients}

    def apply(self, step: int = 0, squares: Mapping[str, float] | None = None) -> None:
        """Apply the reduced buffers and gradients.

        `squares` holds the squared norms of all gradients if some are on other ranks.
        """
        if not self._adjust(self.squares() if squares is None else squares):
            return
        for slot in self.model.layout.buffers:
            view, value = self.model.views[slot.name], slot.view(self.model.reduced)
            view[...] = view + value if slot.kind == "sum" else value
        # Random numbers in on_gradients must match on all ranks, whichever micro-batches they computed.
        self.model.reseed(self.sampling.seed, step, -1)
        began = time.perf_counter()
        self.model.apply()
        self.clock.apply += time.perf_counter() - began

    def _adjust(self, squares: Mapping[str, float]) -> bool:
        """Clip the gradients and remove Muster's loss scale.

        Returns False on overflow. The step then still counts, but changes only the loss scale.
        """
        model = self.model
        if not squares:
            return True
        if model.scaler is not None and overflows(squares):
            model.follow(overflows=True)
            return False
        by = compute_clip_factor(squares, model.program.clip_norm, model.loss_scale) * np.float32(
            model.scale / model.loss_scale
        )
        if by != 1:
            for slot in model.layout.gradients:
                slot.view(model.reduced)[...] *= by
        model.follow(overflows=False)
        return True

    def _outputs(
        self, step: int, shards: range, page: ActivityPage, poll: Callable[[], None]
    ) -> Iterator[tuple[MicroBatchOutput, ShardRecord]]:
        """Yield each micro-batch's output and record, in order."""
        for shard in shards:
            poll()
            yield self._shard(step, shard, page)

    def _shard(self, step: int, shard: int, page: ActivityPage) -> tuple[MicroBatchOutput, ShardRecord]:
        page.enter(Activity.FETCH, step)
        began = time.perf_counter()
        fed = self._fetch(step, shard)
        ready = time.perf_counter()
        output = self._run(self.model.gradient, fed.arrays, (step, shard), page)
        self.clock.fetch += ready - began
        self.clock.graph += time.perf_counter() - ready
        self._pause()
        metrics = self._context.take_metrics(is_first=(step, shard) == (0, 0))
        return output, ShardRecord(shard, len(fed.ids), output.loss, output.weight, ids_digest(fed.ids), metrics)

    def _pause(self, share: float = 1.0) -> None:
        """Sleep for a fraction of `pace_ms`."""
        if self.pace:
            began = time.perf_counter()
            time.sleep(self.pace * share)
            self.clock.paced += time.perf_counter() - began

    def _fetch(self, step: int, shard: int) -> LoadedBatch:
        ids = self.sampling.ids(step, shard)
        fed = self.feed.fetch(ids, self.sampling.epoch_of(step))
        if fed.ids is not ids and not np.array_equal(fed.ids, ids):
            raise ValueError(Reason.of("sample_order_mismatch", found=str(fed.ids[:4]), wanted=str(ids[:4])))
        return fed

    def _run(
        self,
        graph: Callable[[Sequence[Array], int], Given],
        arrays: Sequence[Array],
        at: tuple[int, int],
        page: ActivityPage,
        run: int = -1,
    ) -> Given:
        """Run a graph of virtual stage `run`, compiling it first if needed. `at` is (step, micro-batch)."""
        step, shard = at
        self.model.reseed(self.sampling.seed, step, shard)
        shapes = (graph, run, *(array.shape for array in arrays))
        if shapes not in self._shapes:
            page.enter(Activity.COMPILE, step)
            self._warm_up(graph, arrays, run)
            self._shapes.add(shapes)
            self.model.reseed(self.sampling.seed, step, shard)
        page.enter(Activity.COMPUTE, step)
        output = graph(arrays, run)
        self.tp_group.raise_deferred()
        return output

    def _warm_up(self, graph: Callable[[Sequence[Array], int], object], arrays: Sequence[Array], run: int) -> None:
        """Compile a graph and discard its first result: with unpinned threads, only that run flushes denormals."""
        before = self._buffers()
        if self.is_probed:  # the compiler turns draws from the global generators into constants
            seed_sample(self.sampling.seed, *(size for array in arrays for size in array.shape))
        check = refuse_constant_noise() if self.load < 1 else nullcontext()
        with check, self.tp_group.alone():  # peers may have compiled already and would not take part
            graph(arrays, run)
        self.model.transfer.bind()  # the first run may have moved the parameters
        self._reset(before)

    def _whole(self, sums: Sequence[GradientAccumulator]) -> Mapping[Subtree, Floats]:
        """Combine the partial sums of this rank's virtual stages."""
        if len(sums) == 1:
            return sums[0].done
        found = merge_virtual_stages(self._pool, sums, self._pools)
        for each in sums:
            each.release()
        return found

    def _buffers(self) -> dict[str, Array]:
        """Return copies of the model's buffers."""
        return {item.parameter.name: self.model.views[item.parameter.name].copy() for item in self.model.buffers}

    def _leaf(self, output: MicroBatchOutput, samples: int, before: Mapping[str, Array]) -> dict[str, Array]:
        leaf: dict[str, Array] = dict(output.gradients)
        for item in self.model.buffers:
            if (name := item.parameter.name) not in self._pools[output.run].slots:
                continue
            after = self.model.views[name]
            match item.kind:
                case "mean":
                    leaf[name] = after * np.float32(samples)
                case "sum":
                    leaf[name] = after - before[name]
                case _:
                    leaf[name] = after.copy()
        return leaf

    def _reset(self, before: Mapping[str, Array]) -> None:
        for name, value in before.items():
            self.model.views[name][...] = value
