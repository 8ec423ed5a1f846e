"""The interface by which features take part in the training loop of trainer.py."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from workers.common.wire.headers import Header
from workers.common.wire.reports import Record
from workers.compute.engine.step import Computed
from workers.numerics.records import StepRecords
from workers.rank.generation import Generation

LeaveIfPlanned = Callable[[tuple[Header, ...]], None]
"""Leaves for a newer plan. A hook that waits for a long time must call it with the headers of each exchange."""
NO_OBSERVER = nullcontext()


@dataclass(frozen=True, slots=True)
class ReducedStep:
    """A step whose gradients are reduced, and not applied yet."""

    computed: Computed
    """This rank's micro-batches."""
    headers: tuple[Header, ...]
    records: StepRecords
    """The micro-batches of all members."""


class Hook:
    """One feature in one generation. In each step, the loop calls the methods in the order of their definitions.

    A method may run collective operations, so its decisions must depend only on values that all members share.
    """

    def __init__(self, generation: Generation) -> None:
        self._generation = generation
        self._rank_state = generation.rank_state

    def before_step(self) -> None:
        """Run before the forward and backward passes."""

    def observe_passes(self) -> AbstractContextManager[object]:
        """Return a context for this rank's forward and backward passes."""
        return NO_OBSERVER

    def after_reduce(self, step: ReducedStep) -> None:
        """Run before the optimizer update. An exception leaves the step unapplied."""

    def after_update(self) -> None:
        """Run after the optimizer update, also if the members then leave for a newer plan."""

    def before_leave(self) -> bool:
        """Prepare to leave for a newer plan. Return False to stay for one more step."""
        return True

    def after_step(self) -> None:
        """Run once a step is applied. A generation begins with this call, so it must be safe to repeat."""

    def after_training(self) -> None:
        """Run once the last checkpoint is published. A later generation may repeat the call."""


PROGRAM_HOOKS: list[Callable[[Generation], Hook]] = []
"""Factories that an elastic script or a diagnostic program of `muster doctor` adds."""


class ConformanceRecorder(Hook):
    """Records the first steps in each layout for the conformance check."""

    def observe_passes(self) -> AbstractContextManager[object]:
        """Return a context that records this step's passes, if the check needs them."""
        return self._rank_state.conformance.recording(self._rank_state.state.step)

    def after_reduce(self, step: ReducedStep) -> None:
        """Give the check the records of all ranks' micro-batches."""
        self._rank_state.conformance.note_records(self._rank_state.state.step, step.records)


class Warner(Hook):
    """Sends the warnings of this rank's passes, and warns of experts that stay idle in its micro-batches."""

    def after_update(self) -> None:
        """Send each of this step's warnings to the host as a note."""
        rank_state = self._rank_state
        engine = rank_state.engine
        step = rank_state.state.step
        idle_experts = engine.expert_load.end_step(step, rank_state.steps_total)
        for text in filter(None, (*engine.take_warnings(), idle_experts)):
            rank_state.channel.record(
                Record("note", self._generation.plan.generation, step, str(text), 0.0, text.parts)
            )
