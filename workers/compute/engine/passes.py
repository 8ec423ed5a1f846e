"""A rank's forward, backward and evaluation passes, in the order of its pipeline schedule."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from numbers import Real
from typing import Any, Protocol

import numpy as np

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.collectives.transport import Transport
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import MicroBatchRecord
from workers.compute.device.arithmetic import FLOAT32, adds_like_host
from workers.compute.device.arrays import LINK, Value, to_host
from workers.compute.engine.accumulation import DeviceAccumulator, GradientAccumulator
from workers.compute.engine.executor import BackwardResult, Executor, MicroBatch
from workers.compute.engine.weight_exchange import StepHooks, WeightExchange
from workers.compute.transport.pipeline import Boundary, Pipe, to_array
from workers.data.feed import Feed
from workers.data.prefetch.loader import Loader
from workers.numerics.joining import MAX_JOINED, choose_passes, divide_subtree, join_columns, running_jointly
from workers.numerics.mesh import RankGroups
from workers.numerics.policies.anomalies import list_non_finite
from workers.numerics.reduction import Subtree, cover
from workers.numerics.sampling import Sampling
from workers.numerics.schedules import FORWARD, Forward, schedule_passes
from workers.numerics.state import Array, ids_digest
from workers.rank_hooks import RankHooks

EVALUATION = -1
"""The micro-batch index of evaluation batches in transfers between stages."""
NOT_PHASES = ("steps", "micro_batch_count", "transferred", "read", "device_wait")
"""The fields of Clock that are no part of a step's time."""
REPORTED_NAMES = {"tp_all_reduce": "row", "total": "whole"}
Fetch = Callable[[int, int], Sequence[Array]]
"""Returns the sample columns of a step's micro-batch."""


class RolloutSource(Protocol):
    """Generates the samples of a job that trains on its own completions (workers/rollouts)."""

    def load(self, step: int, micro_batches: tuple[int, int]) -> Fetch:
        """Return the reader of this rank's share of some micro-batches. All ranks of its replica must call this."""

    def decoding_again(self) -> AbstractContextManager[None]:
        """Return a context in which `load` uses no earlier completion, so that an audit covers the sampler too."""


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
    read: float = 0.0
    """Reading samples, also ahead of the step. With prefetching, `fetch` is only the wait for them."""
    device_wait: float = 0.0
    """Waiting for the rank's own device, within any phase."""

    @property
    def overhead(self) -> float:
        """The remainder of `total`, including trainer overhead and data loading."""
        parts = self.graph + self.paced + self.sum + self.exchange + self.add + self.apply
        return self.total - parts

    @property
    def host_share(self) -> float:
        """The share of `total` in which the host waited for neither its device, its peers nor its samples.

        A wait for the device within an exchange counts twice, so that the share errs on the low side.
        """
        waits = self.device_wait + self.exchange + self.tp_all_reduce + self.bubble + self.fetch + self.paced
        return max(0.0, 1 - waits / self.total)

    def report_seconds(self) -> dict[str, float]:
        """Return the seconds of each phase, under the names that results and profiles have."""
        phases = (name for name in self.__slots__ if name not in NOT_PHASES)
        return {REPORTED_NAMES.get(name, name): getattr(self, name) for name in phases}

    def since(self, before: "Clock") -> "Clock":
        """Return what was spent since `before`, an earlier copy."""
        return Clock(*(getattr(self, name) - getattr(before, name) for name in self.__slots__))


class PassRunner:
    """Loads micro-batches, and runs their passes. It changes no training state."""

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
        self.weight_exchange: WeightExchange | None = None
        """Set if the weights are sharded."""
        self.rollouts: RolloutSource | None = None
        self.max_joint_tokens = 0
        """The size up to which micro-batches share a pass. See workers/numerics/joining.py."""
        self.warnings: list[Reason] = []
        """Messages of the passes that the training loop has yet to send."""
        self.group_size = 1
        """The micro-batches in an accumulation group. See workers/numerics/reduction.py."""
        self._own_executor = executor
        self._page: ActivityPage | None = None
        self._stages = model.mesh.virtual_stages
        self._last_stage = model.mesh.stage_count - 1
        self._pace = pace / len(self._stages)
        self._hooks = hooks
        self.pipe = Pipe(tp_group.zeros, np.float16 if model.precision.activations == "fp16" else np.float32)

    def enter(self, transport: Transport, groups: RankGroups, page: ActivityPage) -> None:
        """Attach model-parallel communication to a generation."""
        self.tp_group.enter(transport.group, groups.tp_group, page)
        self.tp_group.transport = transport
        self.pipe.attach(transport, groups, page)
        self._page = page
        if self.weight_exchange is not None:
            self.weight_exchange.attach(transport, groups.weight_group)

    @contextmanager
    def serving_weights(self, sums: GradientAccumulator | None = None, micro_batch_count: int = 0) -> Iterator[None]:
        """Enclose the passes of a step or an evaluation, of which all ranks of a weight sharding group make as many."""
        if self.weight_exchange is None:
            yield
            return
        self.model.transfer.flush()
        hooks = StepHooks(waiting=self._waiting_for_weights, note_received=self._note_received)
        if sums is not None:
            push = partial(self._time_accumulation, sums.push)
            hooks = replace(hooks, push=lambda slot, micro_batch, value: push(micro_batch, slot, value))
        precision = self.model.precision
        is_compressed = precision.gradients != "fp32" or precision.is_one_bit
        if isinstance(sums, DeviceAccumulator) and not is_compressed and adds_like_host(FLOAT32):
            hooks = replace(hooks, device_sums=sums, micro_batch_count=micro_batch_count, group_size=self.group_size)
        elif sums is not None and not is_compressed and not LINK.is_copying and self.group_size == 1:
            push_piece = partial(self._time_accumulation, sums.push_piece)
            hooks = replace(hooks, push_piece=push_piece, micro_batch_count=micro_batch_count)
        with self.weight_exchange.serving(hooks):
            yield

    def free_gathered(self) -> None:
        """Drop the buffers for other ranks' weights until the next pass."""
        if self.weight_exchange is not None:
            self.weight_exchange.memory.free()

    def _run_passes(
        self,
        step: int,
        micro_batches: tuple[int, int],
        sums: GradientAccumulator,
        load: Callable[[int, int], MicroBatch],
        poll: Callable[[], None],
    ) -> tuple[MicroBatchRecord, ...]:
        """Give `sums` the gradients of the micro-batches [begin, end), and return the records of this rank's passes."""
        end = min(micro_batches[1], self.sampling.occupied(step))
        with self.serving_weights(sums, self.sampling.occupied(step)):
            if self.max_joint_tokens and not self._is_observed:  # an observer records single micro-batches
                nodes = cover(self.sampling.occupied(step), micro_batches[0], end)
                records = tuple(self._run_joint_passes(nodes, sums, load, poll))
            else:
                records = tuple(self._run_schedule(range(micro_batches[0], end), load, poll))
        self.end_exchanges()
        return records

    @property
    def _is_observed(self) -> bool:
        return self.executor is not self._own_executor

    def _select_own(self, micro_batches: tuple[int, int]) -> range:
        """Return the micro-batches among [begin, end) that this rank computes."""
        mesh = self.model.mesh
        return range(*micro_batches)[mesh.weight_rank :: mesh.layout.weights]

    def evaluate(
        self, arrays: Sequence[Array], number: int, keep_outputs: Callable[[Any], None] | None = None, samples: int = 0
    ) -> tuple[float, ...] | None:
        """Do this rank's part of evaluation batch `number`. Only the last stage returns the user's sums.

        Without `samples`, the first column has one row per sample.
        """
        batch = MicroBatch((0, -1, number), samples or len(arrays[0]), arrays, keep_outputs=keep_outputs)
        self.last_batch = arrays
        if self._page is not None:
            self._page.advance()  # each batch has its own timeout
        for run, stage in enumerate(self._stages):
            with self._gathering(run):
                output = self.executor.evaluate(batch, run, self._receive_input(stage, EVALUATION))
            if stage == self._last_stage:
                return tuple(to_array(output).tolist())
            self._send_output(stage, EVALUATION, output)
        return None

    def serve_evaluation(self) -> None:
        """Send this rank's weights for an evaluation batch that only others of its weight sharding group have."""
        for run in range(len(self._stages)):
            self._serve_pass(run)

    def compute_loss(self, arrays: Sequence[Array]) -> BackwardResult:
        """Run both passes on a batch outside training, and discard the gradients. Not for pipelines."""
        batch = MicroBatch((self.sampling.seed, 0, 0), len(arrays[0]), arrays)
        self.executor.forward(batch, 0, None)
        return self.executor.backward(batch, 0, None)

    def end_exchanges(self) -> None:
        """Complete model-parallel communication and raise any deferred error."""
        self.tp_group.raise_deferred()
        self.pipe.drain()
        self.clock.tp_all_reduce = self.tp_group.seconds
        self.clock.bubble = self.pipe.waited

    def add_metrics(self, metrics: Mapping[str, float]) -> None:
        """Add metrics to the record of the micro-batch that is being loaded."""
        for name, value in metrics.items():
            self._hooks.add_metric(name, value, 1.0)

    def drop_metrics(self) -> None:
        """Discard metrics that user code recorded outside a step, such as during evaluation."""
        self._hooks.take_metrics()

    def _run_schedule(
        self, micro_batches: range, load: Callable[[int, int], MicroBatch], poll: Callable[[], None]
    ) -> Iterator[MicroBatchRecord]:
        """Run the pipeline schedule, and yield one record per micro-batch. Only the last stage's have the loss.

        The schedule counts rounds, in each of which the ranks of a weight sharding group take one micro-batch each.
        """
        mesh = self.model.mesh
        in_flight: dict[tuple[int, int], MicroBatch] = {}
        schedule = mesh.layout.schedule if mesh.layout.stages > 1 else "1f1b"
        size = mesh.layout.weights
        rounds = [micro_batches[begin : begin + size] for begin in range(0, len(micro_batches), size)]
        for each in schedule_passes(schedule, mesh.layout.stages, mesh.stage, range(len(rounds))):
            run = each.run
            together = rounds[each.micro_batch]
            is_last = self._stages[run] == self._last_stage
            is_forward = isinstance(each, Forward)
            if is_forward and is_last:  # the last stage runs its forward pass right before the backward pass
                continue
            poll()
            if mesh.weight_rank >= len(together):
                if is_forward or is_last:
                    self._serve_pass(run)
                if not is_forward:
                    self._serve_pass(run, together)
                continue
            micro_batch = together[mesh.weight_rank]
            if is_forward:
                in_flight[micro_batch, run] = self._forward_alone(load(micro_batch, run), run, FORWARD)
                self.drop_metrics()  # the last stage reads the same samples
                continue
            if is_last:
                in_flight[micro_batch, run] = self._forward_alone(load(micro_batch, run), run, 0.0)
            batch = in_flight.pop((micro_batch, run))
            result = self._backward(batch, run, 1.0 if is_last else 1 - FORWARD, together)
            if run == len(self._stages) - 1:
                self.clock.micro_batch_count += 1
                yield self._make_record(batch, result)

    def _run_joint_passes(
        self,
        nodes: Sequence[Subtree],
        sums: GradientAccumulator,
        load: Callable[[int, int], MicroBatch],
        poll: Callable[[], None],
    ) -> Iterator[MicroBatchRecord]:
        """Yield the records of `_run_schedule`, for a rank that holds the whole network."""
        for begin, end in (each for node in nodes for each in divide_subtree(node, MAX_JOINED)):
            batches = []
            metrics = []
            for micro_batch in range(begin, end):
                batches.append(load(micro_batch, 0))
                metrics.append(self._hooks.take_metrics())
            for node in choose_passes(begin, [batch.arrays[0].shape for batch in batches], self.max_joint_tokens):
                poll()
                together = batches[node[0] - begin : node[1] - begin]
                results = self._run_jointly(node, together, sums)
                self.clock.micro_batch_count += len(together)
                for batch, result in zip(together, results, strict=True):
                    self._hooks.merge_metrics(metrics.pop(0))
                    yield self._make_record(batch, result)

    def _run_jointly(
        self, node: Subtree, batches: Sequence[MicroBatch], sums: GradientAccumulator
    ) -> list[BackwardResult]:
        def accumulate(slot: str, total: Value) -> None:
            self._time_accumulation(sums.push_piece, slot, node, 0, to_host(total).reshape(-1))

        def claim(name: str) -> Array | None:
            return sums.find_place(name, node) if unclaimed.pop(name, None) else None

        assert self._hooks.list_tokens is not None, "joint passes select their tokens"
        unclaimed = dict(self.model.slots)
        arrays = join_columns([each.arrays for each in batches], self._hooks.joint_padding)
        batch = replace(batches[0], samples=len(arrays[0]), arrays=arrays, accumulate=accumulate)
        self.last_batch = arrays
        lengths = [each.arrays[0].shape[1] for each in batches]
        with running_jointly(len(batches), self._hooks.list_tokens(*arrays), claim, lengths) as joint:
            self._backward(self._forward(batch, 0, 0.0), 0, len(batches), range(*node))
        losses, weights = joint.totals[:2]  # recomputation may add the same again
        return [BackwardResult(None, *each) for each in zip(losses, weights, strict=True)]

    def _gathering(self, run: int, backward: range | None = None) -> AbstractContextManager[None]:
        """Return the context of a forward pass, or of the backward pass of a round's micro-batches."""
        exchange = self.weight_exchange
        if exchange is None:
            return nullcontext()
        return exchange.running_forward(run) if backward is None else exchange.running_backward(run, backward)

    def _serve_pass(self, run: int, backward: range | None = None) -> None:
        with self._gathering(run, backward):
            pass

    @contextmanager
    def _waiting_for_weights(self) -> Iterator[None]:
        assert self._page is not None, "the rank has entered a generation"
        began = time.perf_counter()
        with self._page.within(Activity.SEND):  # lets hang detection blame a peer
            yield
        self.clock.exchange += time.perf_counter() - began

    def _note_received(self, gradients: Sequence[Value]) -> None:
        """Show an audit the gradients of other ranks, so that it does not blame their owner for a wrong sum."""
        if self.tp_group.on_arrays is not None:
            self.tp_group.on_arrays([*map(to_host, gradients)], True)

    def _fetch(self, step: int, micro_batch: int) -> Sequence[Array]:
        fed = self.loader.fetch(step, micro_batch)
        self.clock.read += self.loader.read_seconds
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
        push = sums.push if self.weight_exchange is None else partial(self.weight_exchange.take, run)
        return MicroBatch(
            (self.sampling.seed, step, micro_batch),
            len(ids),
            self.last_batch,
            partial(self._time_accumulation, push, micro_batch),
            lambda activity: page.enter(activity, step),
            partial(self._time_accumulation, sums.advance),
        )

    def _time_accumulation(self, call: Callable[..., object], *arguments: object) -> None:
        began = time.perf_counter()
        call(*arguments)
        self.clock.sum += time.perf_counter() - began

    def _forward_alone(self, batch: MicroBatch, run: int, pace: float) -> MicroBatch:
        """Run one micro-batch's forward pass. An observer compares all tokens, so none is skipped then."""
        list_tokens = None if self._is_observed else self._hooks.list_tokens
        with running_jointly(1, list_tokens(*batch.arrays)) if list_tokens else nullcontext():
            return self._forward(batch, run, pace)

    def _forward(self, batch: MicroBatch, run: int, pace: float) -> MicroBatch:
        stage = self._stages[run]
        micro_batch = batch.key[-1]
        with self._gathering(run):
            received = self._receive_input(stage, micro_batch)
            with self._timed(pace):
                output = self.executor.forward(batch, run, received)
        self._send_output(stage, micro_batch, output)
        return batch

    def _backward(self, batch: MicroBatch, run: int, pace: float, together: range) -> BackwardResult:
        stage = self._stages[run]
        micro_batch = batch.key[-1]
        pipe = self.pipe
        received = None
        if pipe.is_open and stage < self._last_stage:
            received = pipe.receive(pipe.after, ("gradient", stage, micro_batch))
            if self.model.scales_mean:
                batch = replace(batch, divisor=pipe.receive(pipe.after, ("divisor", stage, micro_batch)).item())
        with self._gathering(run, together), self._timed(pace):
            result = self.executor.backward(batch, run, received)
        if pipe.is_open and result.boundary is not None:
            pipe.send(pipe.before, ("gradient", stage - 1, micro_batch), result.boundary)
            if self.model.scales_mean:
                divisor = self.model.find_divisor(result.weight) if stage == self._last_stage else batch.divisor
                pipe.send(pipe.before, ("divisor", stage - 1, micro_batch), np.array([divisor], np.float64))
        return result

    def _receive_input(self, stage: int, micro_batch: int) -> Boundary | None:
        pipe = self.pipe
        return pipe.receive(pipe.before, ("input", stage, micro_batch)) if pipe.is_open and stage > 0 else None

    def _send_output(self, stage: int, micro_batch: int, output: Boundary | None) -> None:
        if self.pipe.is_open and output is not None:
            self.pipe.send(self.pipe.after, ("input", stage + 1, micro_batch), output)

    @contextmanager
    def _timed(self, pace: float) -> Iterator[None]:
        """Time a pass, and then sleep for the fraction `pace` of `pace_ms`."""
        began = time.perf_counter()
        others = self.clock.sum + self.clock.exchange
        yield
        ended = time.perf_counter()
        self.clock.graph += ended - began - (self.clock.sum + self.clock.exchange - others)
        if self._pace * pace:
            time.sleep(self._pace * pace)
            self.clock.paced += time.perf_counter() - ended

    def _make_record(self, batch: MicroBatch, result: BackwardResult) -> MicroBatchRecord:
        _, step, micro_batch = batch.key
        ids = ids_digest(self.sampling.ids(step, micro_batch))
        tokens = self._count_tokens(batch)
        for name, value in result.metrics.items():
            self._hooks.add_metric(name, value, batch.samples)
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
