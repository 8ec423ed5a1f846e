"""A rank's membership in one process group, and the collective operations that all phases of a generation use."""

import dataclasses
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from workers.collectives.gather import gather_bytes, gather_distinct
from workers.collectives.group import Group
from workers.collectives.reduce import Reduce
from workers.collectives.transport import Transport
from workers.common.storage.checkpoints.copies import LocalCopy
from workers.common.wire.activity import Activity
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Plan, decode, encode
from workers.compute.engine.device_reduce import DeviceReduce
from workers.compute.optimizers.averaging import swapping_averages
from workers.compute.transport.host import HostCommunicator
from workers.conformance.recorder import STEPS as RECORDED_STEPS
from workers.numerics.mesh import RankGroups, find_groups
from workers.numerics.records import pack_records
from workers.numerics.state import Array
from workers.rank.membership.tensor_names import GenerationTensors
from workers.rank.membership.weights_hash import weights_sha256

if TYPE_CHECKING:  # it imports MindSpore
    from workers.compute.engine.step import Computed
    from workers.rank.rank_state import RankState

Value = TypeVar("Value")


@dataclass(frozen=True)
class Generation:
    """This rank in the process group of a plan. All members must make the same calls."""

    rank_state: "RankState"
    plan: Plan
    group: Group
    reduce: Reduce

    @cached_property
    def groups(self) -> RankGroups:
        """This rank's data-, tensor- and pipeline-parallel groups."""
        return find_groups(self.plan, self.group.rank)

    @cached_property
    def transport(self) -> Transport:
        """The communicators for tensors."""
        return Transport(self.group, HostCommunicator(self.group))

    @cached_property
    def tensors(self) -> GenerationTensors:
        """What this rank knows about the members' tensors. The first use is a collective operation."""
        gather = partial(gather_bytes, self.reduce, self.make_header())
        return self.rank_state.tensor_names.exchange(self.plan, self.group.rank, gather)

    @cached_property
    def gradient_reduce(self) -> Reduce:
        """The all-reduce of a step's gradients. The host always quantizes and averages 1-bit gradients."""
        rank_state = self.rank_state
        engine = rank_state.engine
        if rank_state.work.precision.is_one_bit or not self._agree_on_device_gradients():
            return self.reduce
        complete_steps = RECORDED_STEPS[-1] + 1 if self._agree_on_recorded_gradients() else 0
        return DeviceReduce(engine.model, self.plan, self.transport, self.reduce, engine.allocator, complete_steps)

    def _agree_on_recorded_gradients(self) -> bool:
        """Return whether a member records gradients for the conformance check that ZeRO-1 would not send to it."""
        if self.plan.layout.optimizer == 1 or self.rank_state.work.conformance == "off":
            return False
        return any(self.all_gather(self.rank_state.conformance.needs_all_gradients, bool))

    def _agree_on_device_gradients(self) -> bool:
        """Return whether all members keep gradients on their devices. Unless relaxed, their probes have shown it."""
        rank_state = self.rank_state
        model = rank_state.engine.model
        is_able = model.device_gradients is not None
        if not (rank_state.work.is_relaxed and rank_state.work.device == "npu"):
            return is_able
        return all(self.all_gather(is_able, bool))

    def make_header(self, records: tuple[MicroBatchRecord, ...] = ()) -> Header:
        """Return this rank's header. Only one with the `records` of a step requests scheduled checkpoints."""
        rank_state = self.rank_state
        saving = rank_state.saving
        step = rank_state.state.step
        save = False
        if records:
            # Clocks differ, so only the rank with micro-batch 0 decides when the checkpoint interval has elapsed.
            is_due = records[0].micro_batch == 0 and saving.is_due()
            save = is_due or saving.is_outstanding(rank_state.channel.wanted_save, step + 1)
        save |= rank_state.checkpointing.needs_new_save
        newest_plan = max(self.plan.generation, rank_state.channel.newest_plan())
        profile = rank_state.profiling.announced
        packed = pack_records(records) if records else ()
        return Header(step, step, newest_plan, save, b"", packed, saving.published, profile=profile)

    def gather_headers(self, **fields: Any) -> tuple[Header, ...]:
        """All-gather the headers outside an all-reduce, with `fields` replaced in this rank's header.

        Callers set `flag` to exchange any condition, such as whether a rank is busy. The SEND activity tells hang
        detection that this rank waits for a peer.
        """
        self.rank_state.page.enter(Activity.SEND, self.rank_state.state.step)
        headers = self.reduce.gather_headers(replace(self.make_header(), **fields))
        self.rank_state.page.enter(Activity.IDLE, self.rank_state.state.step)
        return headers

    def broadcast_flag(self, *, flag: bool) -> bool:
        """Return rank 0's `flag` on every rank. All ranks must call it."""
        return self.gather_headers(flag=flag)[0].flag

    def gather_records(self, records: Sequence[MicroBatchRecord], *, flag: bool = False) -> tuple[Header, ...]:
        """All-gather headers with records outside a step. Of the ranks that share a micro-batch, one sends it."""
        return self.gather_headers(records=pack_records(records) if self.groups.reports_loss else (), flag=flag)

    def all_gather(self, value: Value, kind: type[Value]) -> list[Value]:
        """Return all members' values in rank order. For a value with an entry per tensor, see `gather_distinct`."""
        return [decode(kind, data) for data in self._gather_bytes(encode(value))]

    def gather_distinct(self, data: bytes) -> list[bytes]:
        """Return all members' values in rank order. Equal values are sent once."""
        return gather_distinct(self._gather_bytes, self.group.rank, data)[0]

    def _gather_bytes(self, data: bytes) -> list[bytes]:
        return [header.state for header in self.gather_headers(state=data)]

    def recompute(self, micro_batches: tuple[int, int], arrays: Sequence[Array] | None = None) -> "Computed":
        """Compute micro-batches of the next step on this replica, without applying them. See Step.recompute."""
        return self.rank_state.engine.recompute(
            self.rank_state.state.step, micro_batches, self.rank_state.page, self.group.poll, arrays
        )

    def report_committed_steps(self, headers: tuple[Header, ...]) -> None:
        """Report the steps that all members have applied, and read their profile requests."""
        self.rank_state.profiling.read_requests(headers)
        self.rank_state.reporting.commit(headers, self.plan.generation, self.rank_state.state.step)

    def share_weights(self) -> None:
        """All-gather the updated weights if the optimizer is sharded."""
        self.rank_state.engine.share(self.transport, self.groups, self.rank_state.page)

    @contextmanager
    def using_averages(self) -> Iterator[None]:
        """Give the weights the values of their moving averages, if any. No checkpoint may begin within the context.

        After an exception, each weight is restored on the rank that updates it, from which `reconcile` all-gathers it.
        """
        model = self.rank_state.engine.model
        if model.program.ema_decay is None:
            yield
            return
        self.fence()
        with swapping_averages(model.transfer, model.averaged):
            self.share_weights()
            yield
        self.share_weights()

    def hash_weights(self) -> str:
        """Return the SHA-256 of the whole model's weights and their moving averages."""
        state = self.rank_state.state
        model = self.rank_state.engine.model
        header = self.make_header()
        ranks = self.plan.layout.network
        degree = 1 if model.program.ema_decay is None else self.plan.layout.optimizer
        return weights_sha256(state, self.group, self.reduce, header, ranks, zero_degree=degree)

    def begin_save(self, copy: LocalCopy | None = None) -> None:
        """Begin a checkpoint of the current step, from live memory or from a copy."""
        rank_state = self.rank_state
        save = rank_state.checkpointing.describe_save(
            rank_state.state, *rank_state.describe_checkpoint(), self.plan, self.group.rank
        )
        save = dataclasses.replace(save, attach=rank_state.prepare_attachment())
        if copy is None:
            rank_state.checkpointing.begin(save, rank_state.state, self.plan, self.group.poll)
        else:
            rank_state.checkpointing.enqueue(save, copy, self.plan)

    def wait_saved(self) -> None:
        """Wait until this rank's parts of the current checkpoints are done."""
        self.rank_state.saving.drop_departed_writers(self.plan)
        self.rank_state.saving.wait(self.rank_state.state.step, self.group.poll)

    def barrier(self) -> None:
        """Wait for all members, and report the steps that they have applied."""
        self.report_committed_steps(self.gather_headers())

    def gather_peak_device_memory(self) -> int:
        """Act as `barrier`, and return the largest member's peak."""
        is_on_cpu = self.rank_state.work.device == "cpu"
        peak = 0 if is_on_cpu else self.rank_state.engine.read_peak_device_memory()
        headers = self.gather_headers(state=peak.to_bytes(8) if peak else b"")
        self.report_committed_steps(headers)
        return max(int.from_bytes(header.state) for header in headers)

    def fence(self) -> None:
        """Wait until the current checkpoint no longer reads the state."""
        self.rank_state.checkpointing.fence(self.group.poll)
