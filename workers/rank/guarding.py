"""The hook for `on_anomaly`: judges each reduced step, explains a bad one, and schedules the restore points."""

from workers.common.errors import BadStep
from workers.common.messages.reason import Reason
from workers.numerics.anomalies import add_restore_point
from workers.rank.auditing import Auditor
from workers.rank.checkpointer import Checkpointer, Guarantee
from workers.rank.generation import Generation
from workers.rank.hooks import Hook, ReducedStep
from workers.rank.inspecting import find_samples


class AnomalyGuard(Hook):
    """Decides whether `RankState.update_weights` applies a step, skips it or rolls back."""

    def __init__(self, generation: Generation, auditor: Auditor, checkpointer: Checkpointer) -> None:
        super().__init__(generation)
        self._auditor = auditor
        self._checkpointer = checkpointer

    def after_reduce(self, step: ReducedStep) -> None:
        """For a bad step, rule out the hardware and find the samples. Raise BadStep if the job must fail."""
        local = self._local
        plan = self._generation.plan
        if (anomaly := local.judge_step()) is None:
            return
        if not local.journal.is_shared:  # ranks of earlier releases would join none of these exchanges
            raise BadStep(Reason.of("anomaly_unexplained", step=anomaly.step, why=anomaly.why))
        if anomaly.action == "rollback":  # it reads its restore point from the storage
            self._checkpointer.wait_pinned()
        self._generation.gather_headers()  # peers may still read the gradient buffers
        if len(plan.members) > plan.layout.network and not local.work.is_relaxed:
            self._auditor.confirm(step.computed)
        local.journal.samples = find_samples(self._generation, anomaly, step.records)
        if anomaly.action == "fail":
            local.step_commit.end()
            local.channel.record(*local.list_journal_records(plan))
            self._checkpointer.save(Guarantee.DURABLE)
            raise BadStep(local.journal.describe_anomaly())

    def after_step(self) -> None:
        """Make the step a restore point if one is due. The Checkpointer saves it."""
        journal = self._local.journal
        journal.history = add_restore_point(journal.history, self._local.work.anomaly, self._local.state.step)
