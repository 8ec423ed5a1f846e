"""The hook that gives an elastic script's training cell the losses of each step. See compute/elastic/supervision.py."""

from workers.common.messages.reason import Reason
from workers.common.wire.reports import Record
from workers.compute.engine.supervisor import StepFacts, Supervisor
from workers.rank.generation import Generation
from workers.rank.hooks import Hook


class SupervisionHook(Hook):
    """Connects a `Supervisor` to the rank's steps."""

    def __init__(self, generation: Generation, supervisor: Supervisor) -> None:
        super().__init__(generation)
        self._supervisor = supervisor
        rank_state = self._rank_state

        def read_step() -> StepFacts:
            step = rank_state.state.step + 1
            return StepFacts(step, rank_state.steps_total, rank_state.step_monitor.records)

        def warn(text: Reason) -> None:
            step = rank_state.state.step
            rank_state.channel.record(Record("note", generation.plan.generation, step, str(text), 0.0, text.parts))

        supervisor.warn = warn
        # `after_reduce` would be too late for the update by which the rank tries a non-finite gradient.
        supervisor.read_step = read_step

    def after_training(self) -> None:
        """Check the steps since the last trial if a callback has stopped the training."""
        if self._rank_state.state.step < self._rank_state.steps_total:
            self._generation.fence()
            self._supervisor.has_stopped = True
            model = self._rank_state.engine.model
            model.move_gradients_to_host()
            model.apply()
