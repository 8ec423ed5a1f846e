"""The local part of a training step: forward and backward passes, accumulation, clipping and optimizer update.

Only `apply` changes the state, so a step can be discarded at any earlier point. Buffers such as batch normalization
statistics are captured and reset after each micro-batch. The trainer runs the all-reduce between `compute` and `apply`.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Real

import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.pipe import StageChannel
from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.collectives.tied import sum_tied_gradients
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import MicroBatchRecord
from workers.compute.device.arrays import LINK
from workers.compute.device.downloads import open_copy_stream
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.accumulation import DeviceAccumulator, GradientAccumulator, Pool
from workers.compute.engine.executor import BackwardResult, Executor, MicroBatch
from workers.compute.internals.memory_pool import HIGH_WATER_MARK, read_pool
from workers.data.feed import Feed
from workers.data.prefetch.loader import Loader
from workers.numerics.anomalies import list_non_finite
from workers.numerics.clipping import compute_clip_factor, compute_norm, overflows, square_sum
from workers.numerics.digests import NON_FINITE, GradientHasher
from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.mesh import RankGroups
from workers.numerics.one_bit import select_quantized
from workers.numerics.reduction import Subtree, count_partial_sums, cover
from workers.numerics.sampling import Sampling
from workers.numerics.schedules import FORWARD, Backward, Forward, schedule_passes
from workers.numerics.state import Array, ids_digest
from workers.rank_hooks import RankHooks

EVALUATION = -1
"""The micro-batch index of evaluation batches in transfers between stages."""
DATA_CHECK_STEPS = 100
COUNTS = ("steps", "micro_batch_count", "transferred")
"""The fields of Clock that are counts rather than seconds."""
REPORTED_NAMES = {"tp_all_reduce": "row", "total": "whole"}
Fetch = Callable[[int, int], Sequence[Array]]
"""Returns the sample columns of a step's micro-batch."""


@dataclass(frozen=True, slots=True)
class Computed:
    """A rank's partial gradient sums and micro-batch records for one step."""

    sums: Mapping[Subtree, Floats]
    records: tuple[MicroBatchRecord, ...]
    digests: Mapping[str, int]
    """The digests of the sums by slot, if the rank has peers."""


@dataclass(frozen=True, slots=True)
class UpdateStats:
    """What model-parallel ranks exchange before an optimizer update."""

    squares: dict[str, float]
    """The sum of squares of each reduced gradient. Empty if the step needs no norm."""
    learning_rate: float | None = None
    digests: dict[str, int] = field(default_factory=dict)
    is_finite: bool = True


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
    tp_all_reduce: float = 0.0
    """The part of `graph` spent in tensor-parallel all-reduces."""
    bubble: float = 0.0
    """The pipeline bubble: waiting for adjacent stages."""
    total: float = 0.0
    """Total step time."""
    steps: int = 0
    micro_batch_count: int = 0
    transferred: int = 0
    """Bytes copied between host and device, in both directions."""

    @property
    def overhead(self) -> float:
        """The remainder of `total`, including trainer overhead and data loading."""
        parts = self.graph + self.paced + self.sum + self.exchange + self.add + self.apply
        return self.total - parts

    def report_seconds(self) -> dict[str, float]:
        """Return the seconds of each phase, under the names that results and profiles have."""
        return {REPORTED_NAMES.get(name, name): getattr(self, name) for name in self.__slots__ if name not in COUNTS}

    def since(self, before: "Clock") -> "Clock":
        """Return what was spent since `before`, an earlier copy."""
        return Clock(*(getattr(self, name) - getattr(before, name) for name in self.__slots__))


class Step:
    """Computes and applies the steps of one program on this rank, in any execution mode and layout."""

    def __init__(
        self,
        executor: Executor,
        feed: Feed,
        sampling: Sampling,
        hooks: RankHooks,
        pace: float,
        tp_group: TensorParallelGroup,
    ) -> None:
        self.executor = executor
        model = executor.model
        self.model = model
        self.feed = feed
        self.loader = Loader(feed, sampling, hooks)
        self.sampling = sampling
        self.tp_group = tp_group
        self.clock = Clock()
        self.last_batch: Sequence[Array] = ()
        """Kept for error messages."""
        self.update_metrics: dict[str, float] = {}
        """The learning rate and gradient norm of the latest update, where known."""
        self.digests_sums = False
        """Whether `compute` hashes the partial sums, which are this rank's part of the step's fingerprint."""
        self._stages = model.mesh.virtual_stages
        self._last_stage = model.mesh.stage_count - 1
        self._pace = pace / len(self._stages)
        self._hooks = hooks
        self._pool = Pool(model.layout, model.flat, model.reduced)
        self._copy_stream = open_copy_stream() if LINK.is_copying else None
        self._pipe = StageChannel(tp_group.zeros, np.float16 if model.precision.activations == "fp16" else np.float32)

    def compute(
        self,
        step: int,
        micro_batches: tuple[int, int],
        page: ActivityPage,
        poll: Callable[[], None],
        on_begin: Callable[[GradientAccumulator], None] = lambda sums: None,
    ) -> Computed:
        """Compute and accumulate this rank's micro-batches. `poll` is polled between them and may raise to abort.

        This overwrites `model.reduced`. `on_begin` receives the accumulator before the first micro-batch.
        """
        self.loader.begin_step(range(*micro_batches))
        is_last_step = step + 1 == self._hooks.steps
        if is_last_step or (step + 1) % DATA_CHECK_STEPS == 0:
            page.enter(Activity.FETCH, step)
            self.verify_data()
        sums = self._create_accumulator(step, micro_batches)
        on_begin(sums)
        load = partial(self._load, step, sums, page, self._fetch)
        return self._accumulate(step, micro_batches, sums, load, poll)

    def recompute(
        self,
        step: int,
        micro_batches: tuple[int, int],
        page: ActivityPage,
        poll: Callable[[], None],
        arrays: Sequence[Array] | None = None,
    ) -> Computed:
        """Compute any micro-batches as `compute` does, but release the sums. `arrays` replaces their samples."""

        def fetch(step: int, micro_batch: int) -> Sequence[Array]:
            return arrays or self.feed.fetch(self.sampling.ids(step, micro_batch), self.sampling.epoch_of(step)).arrays

        sums = self._create_accumulator(step, micro_batches)
        if self.model.precision.is_one_bit:
            sums.divert(select_quantized(self.model.layout), lambda *_: None)
        computed = self._accumulate(step, micro_batches, sums, partial(self._load, step, sums, page, fetch), poll)
        self.release(list(computed.sums.values()))
        return computed

    def _accumulate(
        self,
        step: int,
        micro_batches: tuple[int, int],
        sums: GradientAccumulator,
        load: Callable[[int, int], MicroBatch],
        poll: Callable[[], None],
    ) -> Computed:
        end = min(micro_batches[1], self.sampling.occupied(step))
        try:
            records = tuple(self._run_schedule(range(micro_batches[0], end), load, poll))
            self.end_exchanges()
            self._time_accumulation(sums.finish)
        except BaseException:
            sums.release()
            self.executor.discard()
            raise
        finally:
            self.clock.tp_all_reduce = self.tp_group.seconds
        return Computed(sums.sums, records, sums.digests)

    def evaluate(self, arrays: Sequence[Array], number: int) -> tuple[float, ...] | None:
        """Do this rank's part of evaluation batch `number`. Only the last stage returns the user's sums."""
        batch = MicroBatch((0, -1, number), len(arrays[0]), arrays)
        self.last_batch = arrays
        for run, stage in enumerate(self._stages):
            output = self.executor.evaluate(batch, run, self._receive_input(stage, EVALUATION))
            if stage == self._last_stage:
                return tuple(output.tolist())
            self._send_output(stage, EVALUATION, output)
        return None

    def compute_loss(self, arrays: Sequence[Array]) -> BackwardResult:
        """Run both passes on a batch outside training, and discard the gradients. Not for pipelines."""
        batch = MicroBatch((self.sampling.seed, 0, 0), len(arrays[0]), arrays)
        self.executor.forward(batch, 0, None)
        return self.executor.backward(batch, 0, None)

    @property
    def load(self) -> float:
        """This rank's fraction of its data-parallel replica's compute."""
        return self.tp_group.load * self.executor.load

    @property
    def gradient_layout(self) -> FlatLayout:
        """The layout of this rank's flat gradient buffer."""
        return self.model.layout

    @property
    def allocator(self) -> Callable[[int], Floats]:
        """The function that allocates zeroed buffers for communication."""
        return self.tp_group.zeros

    def reset_hasher(self) -> GradientHasher:
        """Return the hasher of the reduced gradients, without the digests that an interrupted all-reduce has left."""
        self.model.hasher.known.clear()
        return self.model.hasher

    def read_peak_device_memory(self) -> int:
        """Return the most bytes that this process has had allocated on an accelerator, including its startup."""
        return 0 if is_cpu_target() else read_pool(HIGH_WATER_MARK)

    def verify_data(self) -> None:
        """See Feed.verify_first_batch."""
        self.feed.verify_first_batch()

    def enter(self, group: Group, groups: RankGroups, page: ActivityPage) -> None:
        """Attach model-parallel communication to a generation's process group."""
        self.tp_group.enter(group, groups.tp_group, page)
        self._pipe.enter(group, groups.before, groups.after, page)
        self._pool.trim(count_partial_sums(self.sampling.shards, *groups.micro_batches))

    def end_exchanges(self) -> None:
        """Complete model-parallel communication and raise any deferred error."""
        self.tp_group.raise_deferred()
        self._pipe.drain()
        self.clock.bubble = self._pipe.waited

    @property
    def shares_weights(self) -> bool:
        """Whether an update ends with an all-gather. One rank may own all weights, and must then still send them."""
        return self.model.mesh.layout.optimizer > 1 and bool(self.model.weights)

    def share(self, group: Group, groups: RankGroups, page: ActivityPage) -> None:
        """All-gather the updated weights if the optimizer is sharded (ZeRO-1)."""
        if self.shares_weights:
            shares = self.model.update.shares
            own = shares[groups.zero_group.index(group.rank)]
            others = {name for share in shares for name in share}.difference(own)
            with page.within(Activity.SEND), self.model.transfer.exchanging(own, others) as weights:
                all_gather_weights(group, groups.zero_group, weights, shares)
        self.clock.transferred = LINK.uploaded + LINK.downloaded  # every step and generation start ends here

    def release(self, buffers: list[Floats]) -> None:
        """Keep these flat vectors for the next step."""
        self._pool.release(buffers)

    def free_buffers(self) -> None:
        """Return the gradient memory to the OS until the next step. No reduced step may be waiting to be applied."""
        self.loader.stop()  # its process shares the pages
        self._pool.free_memory()

    def sum_tied(self, group: Group | None = None, groups: RankGroups | None = None) -> None:
        """Add up the reduced gradients of each tied weight's uses. Without a group, only local uses count."""
        if self.model.tied:
            began = time.perf_counter()
            sum_tied_gradients(group, groups, self.model.tied, self.model.slots, self.model.reduced)
            self.clock.exchange += time.perf_counter() - began

    def drop_metrics(self) -> None:
        """Discard metrics that user code recorded outside a step, such as during evaluation."""
        self._hooks.take_metrics()

    def measure_update(self, *, is_sampled: bool = False, needs_norm: bool = False) -> UpdateStats:
        """Return this rank's statistics for the next update. `is_sampled` adds those that only metrics need."""
        model = self.model
        needs_norm |= is_sampled or model.program.clip_norm is not None or model.scaler is not None
        squares = {name: square_sum(gradient) for name, gradient in model.gradients.items()} if needs_norm else {}
        digests = model.hasher.finish()
        return UpdateStats(squares, model.read_learning_rate(is_sampled), digests, NON_FINITE not in digests.values())

    def note_update(self, stats: UpdateStats) -> None:
        """Set `update_metrics`."""
        self.update_metrics = {} if stats.learning_rate is None else {"learning_rate": stats.learning_rate}
        if stats.squares:
            self.update_metrics["gradient_norm"] = compute_norm(stats.squares, self.model.loss_scale)

    def apply(self, step: int = 0, stats: UpdateStats | None = None) -> None:
        """Apply the reduced buffers and gradients. `stats` covers all partitions, and defaults to this rank's."""
        stats = stats or self.measure_update()
        self.note_update(stats)
        factor = self._find_factor(stats.squares)
        if factor is None:  # an overflow
            return
        for name, value in self.model.reduced_buffers.items():
            view = self.model.views[name]
            view[...] = view + value if self.model.buffers[name] == "sum" else value
        # Random numbers in on_gradients must match on all ranks, whichever micro-batches they computed.
        self.model.reseed(self.sampling.seed, step, -1)
        began = time.perf_counter()
        self.model.apply(factor)
        self.clock.apply += time.perf_counter() - began

    def _find_factor(self, squares: Mapping[str, float]) -> np.float32 | None:
        """Return the factor that clips the gradients and removes Muster's loss scale, and update that scale.

        Returns None on overflow. The step then still counts, but changes only the loss scale.
        """
        model = self.model
        if not squares:
            return np.float32(1)
        if model.scaler is not None and overflows(squares):
            model.update_loss_scale(overflows=True)
            self.update_metrics = {}
            return None
        clip_factor = compute_clip_factor(squares, model.program.clip_norm, model.loss_scale)
        factor = clip_factor * np.float32(model.scale / model.loss_scale)
        model.update_loss_scale(overflows=False)
        return factor

    def _create_accumulator(self, step: int, micro_batches: tuple[int, int]) -> GradientAccumulator:
        nodes = cover(self.sampling.occupied(step), *micro_batches)
        if self._copy_stream is None:
            sums = GradientAccumulator(self._pool, nodes)
        else:
            sums = DeviceAccumulator(self._pool, nodes, self.model.device_kinds, self._copy_stream)
        sums.digested = self.model.gradient_slots if self.digests_sums else ()
        return sums

    def _run_schedule(
        self, micro_batches: range, load: Callable[[int, int], MicroBatch], poll: Callable[[], None]
    ) -> Iterator[MicroBatchRecord]:
        """Run the pipeline schedule, and yield one record per micro-batch. Only the last stage's have the loss."""
        mesh = self.model.mesh
        in_flight: dict[tuple[int, int], MicroBatch] = {}
        schedule = mesh.layout.schedule if mesh.layout.stages > 1 else "1f1b"
        for each in schedule_passes(schedule, mesh.layout.stages, mesh.stage, micro_batches):
            is_last = self._stages[each.run] == self._last_stage
            match each:
                case Forward(micro_batch, run) if not is_last:
                    poll()
                    in_flight[micro_batch, run] = self._forward(load(micro_batch, run), run, FORWARD)
                    self.drop_metrics()  # the last stage reads the same samples
                case Backward(micro_batch, run):
                    poll()
                    if is_last:  # the last stage runs its forward pass right before the backward pass
                        batch = self._forward(load(micro_batch, run), run, pace=0.0)
                        pace = 1.0
                    else:
                        batch = in_flight.pop((micro_batch, run))
                        pace = 1 - FORWARD
                    result = self._backward(batch, run, pace)
                    if run == len(self._stages) - 1:
                        self.clock.micro_batch_count += 1
                        yield self._make_record(batch, result)

    def _fetch(self, step: int, micro_batch: int) -> Sequence[Array]:
        fed = self.loader.fetch(step, micro_batch)
        ids = self.sampling.ids(step, micro_batch)
        if fed.ids.tobytes() != ids.tobytes():
            raise ValueError(Reason.of("sample_order_mismatch", found=str(fed.ids[:4]), wanted=str(ids[:4])))
        return fed.arrays

    def _load(
        self, step: int, sums: GradientAccumulator, page: ActivityPage, fetch: Fetch, micro_batch: int, run: int
    ) -> MicroBatch:
        page.enter(Activity.FETCH, step)
        began = time.perf_counter()
        ids = self.sampling.ids(step, micro_batch)
        self.last_batch = ()
        if self.executor.needs_samples(run):
            self.last_batch = fetch(step, micro_batch)
        self.clock.fetch += time.perf_counter() - began
        return MicroBatch(
            (self.sampling.seed, step, micro_batch),
            len(ids),
            self.last_batch,
            partial(self._time_accumulation, sums.push, micro_batch),
            lambda activity: page.enter(activity, step),
            partial(self._time_accumulation, sums.advance),
        )

    def _time_accumulation(self, call: Callable[..., object], *arguments: object) -> None:
        began = time.perf_counter()
        call(*arguments)
        self.clock.sum += time.perf_counter() - began

    def _forward(self, batch: MicroBatch, run: int, pace: float) -> MicroBatch:
        stage = self._stages[run]
        micro_batch = batch.key[-1]
        received = self._receive_input(stage, micro_batch)
        with self._timed(pace):
            output = self.executor.forward(batch, run, received)
        self._send_output(stage, micro_batch, output)
        return batch

    def _backward(self, batch: MicroBatch, run: int, pace: float) -> BackwardResult:
        stage = self._stages[run]
        micro_batch = batch.key[-1]
        pipe = self._pipe
        received = None
        if pipe.is_open and stage < self._last_stage:
            received = pipe.receive(pipe.after, ("gradient", stage, micro_batch))
            if self.model.scales_mean:
                batch = replace(batch, divisor=pipe.receive(pipe.after, ("divisor", stage, micro_batch)).item())
        with self._timed(pace):
            result = self.executor.backward(batch, run, received)
        if pipe.is_open and result.boundary is not None:
            pipe.send(pipe.before, ("gradient", stage - 1, micro_batch), result.boundary)
            if self.model.scales_mean:
                divisor = self.model.find_divisor(result.weight) if stage == self._last_stage else batch.divisor
                pipe.send(pipe.before, ("divisor", stage - 1, micro_batch), np.array([divisor], np.float64))
        return result

    def _receive_input(self, stage: int, micro_batch: int) -> Array | None:
        pipe = self._pipe
        return pipe.receive(pipe.before, ("input", stage, micro_batch)) if pipe.is_open and stage > 0 else None

    def _send_output(self, stage: int, micro_batch: int, output: Array | None) -> None:
        if self._pipe.is_open and output is not None:
            self._pipe.send(self._pipe.after, ("input", stage + 1, micro_batch), output)

    @contextmanager
    def _timed(self, pace: float) -> Iterator[None]:
        """Time a pass, and then sleep for the fraction `pace` of `pace_ms`."""
        began = time.perf_counter()
        accumulating = self.clock.sum
        yield
        ended = time.perf_counter()
        self.clock.graph += ended - began - (self.clock.sum - accumulating)
        if self._pace * pace:
            time.sleep(self._pace * pace)
            self.clock.paced += time.perf_counter() - ended

    def _make_record(self, batch: MicroBatch, result: BackwardResult) -> MicroBatchRecord:
        _, step, micro_batch = batch.key
        ids = ids_digest(self.sampling.ids(step, micro_batch))
        tokens = self._count_tokens(batch)
        metrics = self._hooks.take_metrics(is_first=(step, micro_batch) == (0, 0))
        is_scaled = self.model.scaler is not None
        columns = list_non_finite(batch.arrays, self.model.precision.compute, result.loss) if is_scaled else ()
        return MicroBatchRecord(micro_batch, batch.samples, result.loss, result.weight, ids, metrics, tokens, columns)

    def _count_tokens(self, batch: MicroBatch) -> int | None:
        count_tokens = self.model.program.count_tokens
        if count_tokens is None or self._stages[-1] != self._last_stage:
            return None
        count: object = count_tokens(*batch.arrays)
        if not isinstance(count, Real) or not float(count).is_integer() or float(count) < 0:
            raise ProgramError(Reason.of("token_count", value=repr(count)[:60]))
        return int(float(count))


def all_gather_weights(
    group: Group, ranks: Sequence[int], weights: Mapping[str, Array], weight_shards: Sequence[Sequence[str]]
) -> None:
    """All-gather weights among `ranks`. `weight_shards` lists the weights that each rank has updated.

    Weights are received in place. If a rank is lost midway, all weights are transferred again before training resumes.
    """

    def buffers(place: int) -> list[memoryview]:
        return [as_bytes(weights[name]) for name in weight_shards[place]]

    own_place = ranks.index(group.rank)
    incoming = {rank: buffers(place) for place, rank in enumerate(ranks) if place != own_place}
    received = group.exchange(dict.fromkeys(incoming, Outgoing(b"", buffers(own_place))), incoming)
    for rank, arrival in received.items():
        copy_received(arrival, incoming[rank])
    group.confirm()
