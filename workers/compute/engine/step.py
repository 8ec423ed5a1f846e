"""The local part of a training step: forward and backward passes, accumulation, clipping and optimizer update.

Only `apply` changes the state, so a step can be discarded at any earlier point. Buffers such as batch normalization
statistics are captured and reset after each micro-batch. The trainer runs the all-reduce between `compute` and `apply`.

This is what makes a failure cheap. A rank that loses a peer during the passes or the all-reduce drops its partial sums,
and still has the state of the last applied step. The samples and the random numbers follow from the step and the
micro-batch's index alone, so whichever rank computes that micro-batch next gets the same gradient.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial

import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.collectives.tied import sum_tied_gradients
from workers.collectives.transport import Transport
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import MicroBatchRecord
from workers.compute.device.arrays import LINK
from workers.compute.device.downloads import open_copy_stream
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.accumulation import DeviceAccumulator, GradientAccumulator, Pool
from workers.compute.engine.device_gradients import ResidentAccumulator
from workers.compute.engine.executor import Executor, MicroBatch
from workers.compute.engine.model import GradientObserver
from workers.compute.engine.passes import PassRunner
from workers.compute.internals.memory_pool import HIGH_WATER_MARK, read_pool
from workers.data.feed import Feed
from workers.numerics.clipping import add_squares, compute_clip_factor, compute_norm
from workers.numerics.digests import NON_FINITE, GradientHasher
from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.mesh import RankGroups
from workers.numerics.one_bit import select_quantized
from workers.numerics.reduction import Subtree, count_partial_sums, cover
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array
from workers.numerics.update_stats import LocalStats, UpdateStats
from workers.rank_hooks import RankHooks

DATA_CHECK_STEPS = 100
DATA_CHECK_LEAD = 20
"""The number of steps by which that check announces its samples."""
UpdateObserver = Callable[[int, UpdateStats], AbstractContextManager[GradientObserver | None]]
"""Takes a step and its statistics, and returns a context for its update."""


@dataclass(frozen=True, slots=True)
class Computed:
    """A rank's partial gradient sums and micro-batch records for one step."""

    sums: Mapping[Subtree, Floats]
    records: tuple[MicroBatchRecord, ...]
    digests: Mapping[str, int]
    """The digests of the sums by slot, if the rank has peers."""


class Step(PassRunner):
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
        super().__init__(executor, feed, sampling, hooks, pace, tp_group)
        model = self.model
        self.expert_load = hooks.expert_load
        self.update_metrics: dict[str, float] = {}
        """The learning rate and gradient norm of the latest update, where known."""
        self.digests_sums = False
        """Whether `compute` hashes the partial sums, which are this rank's part of the step's fingerprint."""
        self.observe_update: UpdateObserver | None = None
        self._pool = Pool(model.layout, model.flat, model.reduced)
        self._has_resident_buffers = False
        self._copy_stream = open_copy_stream() if LINK.is_copying else None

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
        with page.within(Activity.FETCH):  # fork handlers and sources are user code, which needs a timeout
            self.loader.begin_step(self._select_own(micro_batches), page.advance)
            if (step + 1 + DATA_CHECK_LEAD) % DATA_CHECK_STEPS == 0:
                self.feed.announce_first_batch()
        is_last_step = step + 1 == self._hooks.steps
        if is_last_step or (step + 1) % DATA_CHECK_STEPS == 0:
            self.verify_data(page)
        fetch = self._fetch if self.rollouts is None else self.rollouts.load(step, micro_batches)
        sums = self._create_accumulator(step, micro_batches)
        on_begin(sums)
        load = partial(self._load, step, sums, page, fetch)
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

        def read(step: int, micro_batch: int) -> Sequence[Array]:
            return arrays or self.feed.fetch(self.sampling.ids(step, micro_batch), self.sampling.epoch_of(step)).arrays

        fetch = read if arrays or self.rollouts is None else self.rollouts.load(step, micro_batches)
        sums = self._create_accumulator(step, micro_batches)
        if self.model.precision.is_one_bit:
            sums.divert(select_quantized(self.model.layout), lambda *_: None)
        if isinstance(sums, ResidentAccumulator):
            sums.keep_on_device()
        computed = self._accumulate(step, micro_batches, sums, partial(self._load, step, sums, page, fetch), poll)
        self.release(list(computed.sums.values()))
        self._free_device_gradients()
        return computed

    def _accumulate(
        self,
        step: int,
        micro_batches: tuple[int, int],
        sums: GradientAccumulator,
        load: Callable[[int, int], MicroBatch],
        poll: Callable[[], None],
    ) -> Computed:
        earlier_metrics = dict(self._hooks.metrics)
        try:
            records = self._run_passes(step, micro_batches, sums, load, poll)
            self._time_accumulation(sums.finish)
        except BaseException:
            sums.release()
            self.executor.discard()
            self._hooks.metrics = earlier_metrics  # the interrupted micro-batch will report its own again
            raise
        finally:
            self.clock.tp_all_reduce = self.tp_group.seconds
        return Computed(sums.sums, records, sums.digests)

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

    def verify_data(self, page: ActivityPage) -> None:
        """Read the first batch again, and raise ProgramError if it has changed."""
        with page.within(Activity.FETCH):
            self.feed.verify_first_batch()

    def take_warnings(self) -> list[Reason]:
        """Return the warnings of the passes and the loader since the last call."""
        warnings = [*self.warnings, *self.loader.warnings]
        self.warnings.clear()
        self.loader.warnings.clear()
        return warnings

    def enter(self, transport: Transport, groups: RankGroups, page: ActivityPage) -> None:
        """Attach to a generation, and keep only the buffers that this rank's share of the micro-batches needs."""
        super().enter(transport, groups, page)
        count = self.sampling.shards
        splits_group = any(border % self.group_size and border < count for border in groups.micro_batches)
        assert not splits_group, "a plan assigns whole accumulation groups"
        self._pool.trim(count_partial_sums(count, *groups.micro_batches, self.group_size))

    def locate_rank(self) -> tuple[int, int]:
        """Return this rank's number in the generation that it has entered, and the number of members."""
        assert self.tp_group.transport is not None
        group = self.tp_group.transport.group
        return group.rank, group.size

    @property
    def shares_weights(self) -> bool:
        """Whether an update ends with an all-gather. One rank may own all weights, and must then still send them."""
        return self.model.mesh.layout.optimizer > 1 and bool(self.model.weights)

    def share(self, transport: Transport, groups: RankGroups, page: ActivityPage) -> None:
        """All-gather the updated weights if the optimizer is sharded (ZeRO-1)."""
        if self.shares_weights:
            share = self._share_directly if transport.is_direct else self._share_through_host
            with page.within(Activity.SEND):
                share(transport, groups)
        self.clock.transferred = LINK.uploaded + LINK.downloaded  # every step and generation start ends here
        self.clock.device_wait = LINK.waited_seconds

    def _share_through_host(self, transport: Transport, groups: RankGroups) -> None:
        shares = self.model.update.shares
        own = shares[groups.zero_group.index(transport.group.rank)]
        others = {name for share in shares for name in share}.difference(own)
        with self.model.transfer.exchanging(own, others) as weights:
            all_gather_weights(transport.group, groups.zero_group, weights, shares)

    def _share_directly(self, transport: Transport, groups: RankGroups) -> None:
        """Receive the weights in place, as `all_gather_weights` does."""
        transfer = self.model.transfer
        shares = zip(groups.zero_group, self.model.update.shares, strict=True)
        receives = {rank: [*map(transfer.get_value, names)] for rank, names in shares}
        own = receives.pop(transport.group.rank)
        sends = dict.fromkeys(receives, own) if own else {}
        receives = {rank: values for rank, values in receives.items() if values}
        max_arrays = max(map(len, self.model.update.shares))
        transport.get_communicator(groups.dp_group).start(sends, receives, max_arrays).wait()
        transfer.free_staging()

    def release(self, buffers: list[Floats]) -> None:
        """Keep these flat vectors for the next step."""
        self._pool.release(buffers)

    def free_buffers(self) -> None:
        """Return the gradient memory to the OS until the next step. No reduced step may be waiting to be applied."""
        self.loader.stop()  # its process shares the pages
        self.free_gathered()
        self._pool.free_memory()
        self._free_device_gradients()

    def free_unused_buffers(self) -> None:
        """End a step. If it is the first that has kept its gradients on the device, free the host's buffers."""
        if (gradients := self.model.device_gradients) is None:
            return
        if self._has_resident_buffers and not gradients.has_used_host:
            self.free_buffers()
        self._has_resident_buffers = gradients.has_used_host
        gradients.has_used_host = False

    def _free_device_gradients(self) -> None:
        if self.model.device_gradients is not None:
            self.model.device_gradients.clear()

    def sum_tied(self, group: Group | None = None, groups: RankGroups | None = None) -> None:
        """Add up the reduced gradients of each tied weight's uses. Without a group, only local uses count."""
        gradients = self.model.device_gradients
        is_summed = gradients is not None and gradients.is_loaded  # by DeviceReduce
        if self.model.tied and not is_summed:
            began = time.perf_counter()
            sum_tied_gradients(group, groups, self.model.tied, self.model.slots, self.model.reduced)
            self.clock.exchange += time.perf_counter() - began

    def list_measured(self) -> list[str]:
        """Return the gradients that `measure_update` covers. An NPU measures only those that it applies."""
        model = self.model
        return [item.name for item in (model.weights if model.device_gradients is None else model.update.updated)]

    def measure_update(self, *, is_sampled: bool = False) -> LocalStats:
        """Return this rank's statistics for the next update. `is_sampled` adds those that only metrics need."""
        model = self.model
        squares, digests = model.hasher.finish() if model.device_gradients is None else model.device_gradients.measure()
        return LocalStats(squares, model.read_learning_rate(is_sampled), digests, NON_FINITE not in digests.values())

    def note_update(self, stats: UpdateStats) -> None:
        """Set `update_metrics`."""
        self.update_metrics = {} if stats.learning_rate is None else {"learning_rate": stats.learning_rate}
        if stats.squares is not None:
            self.update_metrics["gradient_norm"] = compute_norm(stats.squares, self.model.loss_scale)

    def apply(self, step: int = 0, stats: UpdateStats | None = None) -> None:
        """Apply the reduced buffers and gradients. `stats` covers all partitions, and defaults to this rank's."""
        if stats is None:
            stats = self._measure_alone()
        with nullcontext() if self.observe_update is None else self.observe_update(step, stats) as observe_gradients:
            self._apply(step, stats, observe_gradients)

    def _measure_alone(self) -> UpdateStats:
        """Return this rank's statistics, with a norm only if that affects the update."""
        model = self.model
        needs_norm = model.program.clip_norm is not None or model.scaler is not None
        local = self.measure_update() if needs_norm else LocalStats({}, model.read_learning_rate(False))
        return UpdateStats(add_squares(local.squares) if local.squares else None, local.learning_rate)

    def _apply(self, step: int, stats: UpdateStats, observe_gradients: GradientObserver | None) -> None:
        self.note_update(stats)
        factor = self._find_factor(stats)
        if factor is None:  # an overflow
            return
        self._update_buffers()
        # Random numbers in on_gradients must match on all ranks, whichever micro-batches they computed.
        self.model.reseed(self.sampling.seed, step, -1)
        began = time.perf_counter()
        self.model.apply(factor, observe_gradients)
        self.clock.apply += time.perf_counter() - began

    def _update_buffers(self) -> None:
        """Apply the reduced buffers. On an NPU, their downloads share one wait for the device."""
        model = self.model
        if not model.reduced_buffers:
            return
        sums = [name for name in model.reduced_buffers if model.buffers[name] == "sum"]
        with model.transfer.exchanging(sums, model.reduced_buffers) as views:
            for name, value in model.reduced_buffers.items():
                declared = model.program.buffers.get(name)
                change = declared(value) if callable(declared) else value
                views[name][...] = views[name] + change if model.buffers[name] == "sum" else change

    def _find_factor(self, stats: UpdateStats) -> np.float32 | None:
        """Return the factor that clips the gradients and removes Muster's loss scale, and update that scale.

        Returns None on overflow. The step then still counts, but changes only the loss scale.
        """
        model = self.model
        if stats.squares is None:
            return np.float32(1)
        if model.scaler is not None and stats.overflows:
            model.update_loss_scale(overflows=True)
            self.update_metrics = {}
            return None
        # The norm must be the whole model's. With its own norm, each partition would clip by a different factor, and
        # the result would depend on the layout.
        clip_factor = compute_clip_factor(stats.squares, model.program.clip_norm, model.loss_scale)
        factor = clip_factor * np.float32(model.scale / model.loss_scale)
        model.update_loss_scale(overflows=False)
        return factor

    def _create_accumulator(self, step: int, micro_batches: tuple[int, int]) -> GradientAccumulator:
        # The summation tree spans all of the step's micro-batches, so its shape does not depend on this rank's share.
        nodes = cover(self.sampling.occupied(step), *micro_batches)
        model = self.model
        if self._copy_stream is None:
            sums = GradientAccumulator(self._pool, nodes, self.group_size)
        elif model.device_gradients is None:
            sums = DeviceAccumulator(self._pool, nodes, model.device_kinds, self._copy_stream, self.group_size)
        else:
            sums = ResidentAccumulator(
                self._pool, nodes, model.device_kinds, self._copy_stream, model.device_gradients, self.group_size
            )
        sums.digested = self.model.gradient_slots if self.digests_sums else ()
        return sums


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
