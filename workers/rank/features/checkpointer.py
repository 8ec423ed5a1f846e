"""The save path of the training loop: which steps are saved, and how long training waits for each checkpoint."""

import time
from collections.abc import Callable
from enum import Enum, auto

from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.checkpoint import Backlog, should_postpone
from workers.common.storage.checkpoints.lineage import is_kept_step
from workers.common.storage.gateway import is_gateway
from workers.common.wire.headers import PendingSave
from workers.rank.checkpoints.manifest_size import check_manifest_size
from workers.rank.checkpoints.save_queue import can_complete
from workers.rank.generation import Generation
from workers.rank.hooks import Hook, ReducedStep
from workers.rank.membership.regroup import Continue, decide_next_action

POLL_SECONDS = 0.05
QUEUE_FULL = "save queue"
"""The source of the status that says why training waits."""


class Guarantee(Enum):
    """What a caller needs of a checkpoint."""

    PERIODIC = auto()
    """The checkpoint may be postponed to a later step."""
    PINNED = auto()
    """The checkpoint must be of this step, and be published before any later one."""
    DURABLE = auto()
    """The checkpoint must be published before the caller continues."""


class Checkpointer(Hook):
    """Begins all of a generation's saves."""

    def __init__(self, generation: Generation) -> None:
        super().__init__(generation)
        self._saving = generation.rank_state.saving
        self._is_requested = False
        """Whether a member has requested a checkpoint in the headers of the latest step."""
        self._blocks_update = False
        """Whether live memory has the only copy of a pinned checkpoint."""
        self._must_check_limit = is_gateway(self._rank_state.work.storage)
        if self._rank_state.has_storage_error:  # the previous generation may have ended during a wait
            self._rank_state.channel.report_storage_error("", QUEUE_FULL)

    def save(self, guarantee: Guarantee, *, is_stale: bool = False, then: Callable[[], None] | None = None) -> None:
        """Save the current step, unless that has begun. Except for a periodic save, this ends with a barrier.

        With `is_stale`, the step's existing checkpoint does not count. `then` runs before a durable save's barrier.
        """
        is_missing = is_stale or not self._saving.has_save(self._rank_state.state.step)
        if guarantee is Guarantee.PERIODIC:
            if is_missing:
                self._begin_or_postpone()
            return
        if is_missing:
            is_queued = guarantee is Guarantee.PINNED and self._enqueue_copy()
            if not is_queued:
                self._generation.begin_save()
                self._blocks_update = True
        if guarantee is Guarantee.DURABLE:
            self._wait()
            if then is not None:
                then()
        self._generation.barrier()

    def _begin_or_postpone(self) -> None:
        """Begin a save, unless it would wait for a member's previous one. All members decide alike."""
        checkpointing = self._rank_state.checkpointing
        blocked_before = checkpointing.blocked_seconds
        with checkpointing.blocking():
            backlog = self._check_backlog()
        waited = checkpointing.blocked_seconds - blocked_before
        if should_postpone(self._generation.all_gather(backlog, Backlog)):
            self._saving.postpone()
            return
        self._generation.begin_save()
        self._saving.blocked_seconds += waited  # the wait lengthens the interval of `every_seconds`

    def _enqueue_copy(self) -> bool:
        """Queue a save from a local copy, and return whether all members had space for one."""
        rank_state = self._rank_state
        generation = self._generation
        if not rank_state.storage.is_remote:  # writing a shard to a folder is faster than copying the whole partition
            return False
        if rank_state.work.elastic_script:  # no other rank could complete the save of this step's files
            return False
        self._check_backlog()  # called for its brief wait, which keeps the queue short if the store is responsive
        copy = rank_state.checkpointing.copy_state(
            rank_state.state, rank_state.list_frozen(), generation.plan, generation.group.rank
        )
        headers = generation.gather_headers(flag=copy is None)
        if any(header.flag for header in headers):  # a member has no space for its copy
            why = Reason.of("save_queue_full", step=rank_state.state.step, count=len(self._saving.queue.steps))
            rank_state.channel.report_storage_error(why, QUEUE_FULL, is_urgent=True)
            return False
        generation.begin_save(copy)
        return True

    def _check_backlog(self) -> Backlog:
        """Wait briefly for this rank's previous save, and return its state."""
        return self._saving.check_backlog(
            self._rank_state.state.step, self._generation.plan, self._generation.group.poll
        )

    def fence(self) -> None:
        """Wait until the optimizer may modify the state. No member applies the step before all have passed this."""
        if self._blocks_update:  # if a writer died after the update, these weights could not be saved again
            with self._rank_state.checkpointing.blocking():
                self._wait()
        self._generation.fence()

    def wait_pinned(self) -> None:
        """Wait for this rank's shards of the pinned checkpoints. After the next barrier, all are published."""
        if self._blocks_update or self._saving.queue.steps:
            self._wait()

    def wait_unless_delayed(self) -> bool:
        """Wait until the pinned checkpoints are published. Return False once a member reports a storage problem."""
        generation = self._generation
        if self._blocks_update:
            self._wait()
            generation.barrier()
        is_delayed = False
        while self._saving.queue.steps and not is_delayed:
            time.sleep(POLL_SECONDS)
            self._rank_state.checkpointing.advance()
            headers = generation.gather_headers(flag=self._rank_state.has_storage_error)
            generation.report_committed_steps(headers)
            is_delayed = any(header.flag for header in headers)
        return not self._saving.queue.steps

    def _wait(self) -> None:
        self._generation.wait_saved()
        self._blocks_update = False
        if self._rank_state.has_storage_error:
            self._rank_state.channel.report_storage_error("", QUEUE_FULL)

    def after_reduce(self, step: ReducedStep) -> None:
        """Note whether a member requests a checkpoint."""
        next_action = decide_next_action(self._generation.plan.generation, step.headers)
        self._is_requested = isinstance(next_action, Continue) and next_action.save

    def before_leave(self) -> bool:
        """Publish the pinned checkpoints if the ranks that stay could not complete them."""
        pending = self._saving.queue.announce()
        if not pending:
            return True
        next_plan = self._rank_state.channel.wait_plan(self._generation.plan.generation)
        stays = next_plan.member(self._rank_state.work.host) is not None and not next_plan.givers
        announced = self._generation.all_gather(pending if stays else (), tuple[PendingSave, ...])
        if not all(can_complete(each, announced) for each in pending):
            self._wait()
            self._generation.barrier()
        return True

    def after_step(self) -> None:
        """Save the step if it is pinned or due. The last step is saved when the job ends, with its evaluation."""
        rank_state = self._rank_state
        step = rank_state.state.step
        if self._must_check_limit:  # the first call precedes the generation's steps
            self._must_check_limit = False
            origins = rank_state.checkpointing.origins
            check_manifest_size(rank_state.state, origins, self._generation.tensors, self._generation.group.rank)
        if rank_state.is_done:
            return
        cadence = rank_state.work.checkpoint
        is_kept = step > 0 and is_kept_step(step, cadence.keep_every, cadence.keep_at)
        if is_kept or rank_state.step_monitor.is_restore_point(step):
            self.save(Guarantee.PINNED)
        elif self._is_requested or self._saving.is_due_after(step):
            self.save(Guarantee.PERIODIC)
