"""The hook for `on_anomaly`: checks each reduced step, explains a bad one, and schedules the restore points.

A rollback reads from the storage, since a rank that joined later or changed its layout has no matching copy.
"""

from workers.common.errors import BadStep
from workers.rank.features.auditing import Auditor
from workers.rank.features.checkpointer import Checkpointer, Guarantee
from workers.rank.features.inspecting import find_samples, measure_control
from workers.rank.generation import Generation
from workers.rank.hooks import Hook, ReducedStep


class AnomalyGuard(Hook):
    """Decides whether `RankState.update_weights` applies a step, skips it or rolls back."""

    def __init__(self, generation: Generation, auditor: Auditor, checkpointer: Checkpointer) -> None:
        super().__init__(generation)
        self._auditor = auditor
        self._checkpointer = checkpointer

    def before_step(self) -> None:
        """Recompute a control batch if one is due. All members then have its loss before any can apply the step."""
        step_monitor = self._rank_state.step_monitor
        has_earlier_batches = self._rank_state.rollouts is None
        step = step_monitor.plan_control(self._rank_state.state.step + 1) if has_earlier_batches else None
        step_monitor.control_loss = None if step is None else measure_control(self._generation, step - 1)

    def after_reduce(self, step: ReducedStep) -> None:
        """For a bad step, rule out the hardware and find the samples. Raise BadStep if the job must fail."""
        rank_state = self._rank_state
        plan = self._generation.plan
        if (anomaly := rank_state.check_step()) is None:
            return
        if anomaly.action == "rollback":  # it reads its restore point from the storage
            self._checkpointer.wait_pinned()
        # Peers may still read the gradient buffers, which the recomputation overwrites.
        self._generation.gather_headers()
        has_other_replica = len(plan.members) > plan.layout.network
        if has_other_replica and not rank_state.work.is_relaxed:
            self._auditor.confirm(step.computed)
        if anomaly.subject != "weights":
            rank_state.step_monitor.samples = find_samples(self._generation, anomaly, step.records)
        if anomaly.action == "fail":
            rank_state.step_commit.end()
            rank_state.channel.record(*rank_state.list_step_records(plan))
            self._checkpointer.save(Guarantee.DURABLE)
            raise BadStep(rank_state.step_monitor.describe_anomaly())

    def after_step(self) -> None:
        """Make the step a restore point if one is due. The Checkpointer saves it."""
        self._rank_state.step_monitor.schedule_restore_point(self._rank_state.state.step)
