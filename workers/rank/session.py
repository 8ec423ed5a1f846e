"""The lifecycle of a rank process: builds the model once, then joins each generation with a new process group."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from functools import partial

import msgspec

from workers.collectives.group import Group
from workers.collectives.links import AbortSignal, Listener
from workers.collectives.rendezvous import form_group
from workers.common.error_text import log_error, summarize
from workers.common.errors import MessageTooLarge, PeerLost, RestartRequired, StepAborted, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import put_result
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import DELAYS
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.protocol import Plan, Prepare, Work
from workers.common.wire.reports import Failure, RankReport, Result, Standby
from workers.compute.transport.hccl_group import close_groups, confirm_device
from workers.numerics.mesh import Mesh, find_mesh
from workers.numerics.state import State
from workers.rank.handover import hand_over, plan_transfer
from workers.rank.host_channel import HostChannel
from workers.rank.membership.regroup import aborts_generation
from workers.rank.membership.weights_hash import check_weight_count
from workers.rank.preparation import Prepared
from workers.rank.rank_state import RankState
from workers.rank.replaying import Replayer
from workers.rank.resharding import Partitions
from workers.rank.trainer import Trainer

RENDEZVOUS_TIMEOUT = timedelta(minutes=30)
"""Rendezvous timeout. It is long because a joining rank waits for the current step. A newer plan aborts the wait."""


class Session:
    """A prepared rank that joins one generation after another."""

    def __init__(
        self, work: Work, prepared: Prepared, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self.work = work
        self._channel = channel
        self._storage = storage
        self._rank_state = RankState(work, prepared, channel, storage, page)
        if work.layout.network > 1:
            check_weight_count(self._rank_state.state)
        self._left_at: float | None = None
        self._partitions: Partitions[Prepared] | None = None
        if prepared.partitioner is not None:
            self._partitions = Partitions(prepared.partitioner, Mesh(work.layout, work.mesh_position), prepared)
        if prepared.notes:
            channel.update_report(notes=tuple(prepared.notes))

    def wait_plan(self, after: int) -> Plan:
        """Wait for a plan newer than generation `after`, and prepare standbys meanwhile.

        Raises DeviceUnusable if a transfer of the last generation does not end. The rank has reported the end of that
        generation by now, so the controller does not take this wait for its loss.
        """
        confirm_device()
        while isinstance(command := self._channel.wait_command(after), Prepare):
            self._prepare_standby(command)
        return command

    def join(self, plan: Plan, listener: Listener) -> bool:
        """Take part in a generation and return whether this rank is done with the job.

        Raises PeerLost if a member is lost, and StepAborted if a newer plan ends the generation.
        """
        self._rank_state.checkpointing.reserve_numbers(plan.last_number)
        if plan.givers:
            self._hand_over(plan, listener)
        if plan.counts_on(self.work.host, listener.address):
            return self._train(plan, listener)
        self._park(plan)
        return False

    def _train(self, plan: Plan, listener: Listener) -> bool:
        """Restore or synchronize the state, then train."""
        rank = next(member.rank for member in plan.members if member.host == self.work.host)
        if not plan.givers:
            self._select_partition(find_mesh(plan, rank))
        if plan.restore is not None and not self._rank_state.holds_state:
            self._rank_state.load(plan)
        if self._left_at is not None:
            # `detect` runs from the last applied step to the end of the generation, and includes the discarded step.
            # `decide` runs from then until this plan arrived.
            self._channel.report_durations(
                detect=self._left_at - self._rank_state.moved_at, decide=time.monotonic() - self._left_at
            )
        with self._connected(plan, rank, listener) as group:
            trainer_class = Replayer if self.work.replay else Trainer
            outcome = trainer_class(self._rank_state, plan, group).run(self._serve_commands)
        if outcome == "left":
            return False
        self._end_background_work()
        if isinstance(outcome, Result):
            self._end(plan, outcome)
        else:
            self._channel.update_report(state="stopped", generation=plan.generation, step=self._rank_state.state.step)
        return True

    def _hand_over(self, plan: Plan, listener: Listener) -> None:
        """Send and receive the state in a temporary process group."""
        transfer = plan_transfer(plan, is_in_process=self._partitions is not None)
        rank = transfer.find_rank(self.work.host, listener.address)
        if rank is None:  # only this host's standby process takes part
            return
        if rank in transfer.senders:
            self._select_partition(find_mesh(transfer.source_plan, rank))
        with self._reshard(plan) as target, self._connected(transfer.plan, rank, listener, is_short=True) as group:
            try:
                hand_over(self._rank_state, transfer, group, target)
            except MessageTooLarge as error:  # the job can still change its layout through a checkpoint
                raise PeerLost(rank, Reason.from_error(error)) from error
        confirm_device()

    @contextmanager
    def _reshard(self, plan: Plan) -> Iterator[State]:
        """Yield the state that this rank needs in the plan, and switch to it once the context has filled it."""
        member = plan.member(self.work.host)
        if self._partitions is None or member is None:
            yield self._rank_state.state
            return
        with self._partitions.reshard(find_mesh(plan, member.rank)) as target:
            yield target.state
        self._activate(target)

    def _select_partition(self, mesh: Mesh) -> None:
        if self._partitions is not None:
            self._partitions.select(mesh)
            self._activate(self._partitions.active)

    def _activate(self, partition: Prepared) -> None:
        if partition.step is not self._rank_state.engine:
            self._rank_state.switch(partition)

    def _serve_commands(self) -> None:
        """Between two steps, free the previous partition and prepare a requested one."""
        if self._partitions is not None:
            self._partitions.release_previous()
            if (command := self._channel.pop_prepare()) is not None:
                self._prepare_standby(command)

    def _prepare_standby(self, command: Prepare) -> None:
        """Build or drop the standby partition, and report its status. A refused layout does not affect training."""
        assert self._partitions is not None, "in graph mode, the host handles this command"
        own = self._channel.report
        layout = command.layout
        status = RankReport("ready", address=own.address, pid=own.pid, probe=own.probe, numeric_class=own.numeric_class)
        try:
            mesh = None if layout is None else Mesh(layout, command.mesh_position)
            self._partitions.prepare_standby(mesh)
        except Exception as error:  # noqa: BLE001 - the optimizer factory is user code
            kind = "storage" if isinstance(error, RestartRequired | StorageError) else "user"
            failure = Failure(kind, summarize(Reason.from_error(error)), "", own.applied)
            status = RankReport("failed", failure=failure)
            log_error(error, self.work.code)
        standby = None if layout is None else Standby(layout, command.mesh_position, status)
        self._channel.update_report(standby=standby)
        self._channel.flush()

    def _park(self, plan: Plan) -> None:
        """Park and keep the state, in case the ranks that received it fail."""
        self._finish_writing(plan, partial(self._refuse_newer, plan))
        # A host that is no member of the plan is done.
        state = "stopped" if plan.member(self.work.host) is None else "parked"
        self._channel.update_report(state=state, generation=plan.generation)

    @contextmanager
    def _connected(self, plan: Plan, rank: int, listener: Listener, *, is_short: bool = False) -> Iterator[Group]:
        """Open a process group for the context. With `is_short`, any newer plan aborts it immediately."""
        began = time.monotonic()
        abort_signal = AbortSignal()

        def abort(newer: Plan, is_formed: bool = False) -> None:
            if aborts_generation(plan, is_formed, newer):
                abort_signal.set(f"generation {newer.generation} is planned")

        self._channel.interrupt_by(abort)
        DELAYS.interrupt = partial(self._refuse_newer, plan)  # so that an outage of the data does not block a pause
        try:
            with closing(form_group(plan, rank, listener, RENDEZVOUS_TIMEOUT, abort_signal)) as group:
                self._channel.report_durations(form=time.monotonic() - began)
                self._channel.interrupt_by(partial(abort, is_formed=not is_short))
                yield group
        finally:
            close_groups()  # after the connections, so that a peer does not trust a transfer from freed memory
            # The generation may have ended in the middle of a step; from now on the rank waits for a plan.
            self._rank_state.page.enter(Activity.IDLE, self._rank_state.state.step)
            self._rank_state.conformance.publish()
            self._channel.interrupt_by(None)
            DELAYS.interrupt = lambda: None
            self._left_at = time.monotonic()

    def _refuse_newer(self, plan: Plan) -> None:
        if self._channel.newest_plan() > plan.generation:
            raise StepAborted("a newer generation includes this rank")

    def leave(self, plan: Plan) -> None:
        """Stop gracefully, because the plan does not include this rank."""
        self._finish_writing(plan)
        self._channel.update_report(state="stopped", generation=plan.generation)

    def _finish_writing(self, plan: Plan, poll: Callable[[], None] = lambda: None) -> None:
        """Finish this rank's checkpoint shard and profile before leaving. `poll` is polled and may raise."""
        self._rank_state.saving.enter(plan, self._rank_state.state.step + 1)
        self._rank_state.checkpointing.cancel_queue()
        self._rank_state.saving.wait(self._rank_state.state.step, poll)
        self._end_background_work()

    def _end_background_work(self) -> None:
        """Finish the profile and the prefetching worker's read. The host kills what remains after the rank's report."""
        self._rank_state.profiling.end()
        engine = self._rank_state.engine
        engine.loader.stop()

    def _end(self, plan: Plan, result: Result) -> None:
        """Write the end record, then report the end. All ranks write the same record; the first write counts."""
        put_result(self._storage, plan.job, msgspec.to_builtins(result))
        self._channel.update_report(state="finished", generation=plan.generation, result=result)
