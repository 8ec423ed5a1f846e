"""What does a rank's state look like in a checkpoint, and whom does the rank tell when one is published?

It must not decide when a save is due: saving.py does.
"""

from dataclasses import asdict

import msgspec

from workers.collectives.port import Group
from workers.numerics.sampling import Sampling
from workers.numerics.seating import place_of
from workers.numerics.state import State
from workers.rank.host_channel import HostChannel
from workers.rank.saving import Saving
from workers.storage.checkpoint import Save, Saver
from workers.storage.folder import Storage
from workers.weights.index import Origins
from workers.wire.activity import Activity, ActivityPage
from workers.wire.protocol import Plan, Work


class Checkpointing:
    """Begins a rank's saves, and tells its host about them."""

    def __init__(
        self, work: Work, sampling: Sampling, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self._job, self._sampling, self._channel, self._page = work.job, sampling, channel, page
        self.numeric_class: dict[str, str] = {}
        """What the state's bits depend on."""
        self.origins: Origins = {}
        self.duplicates: frozenset[str] = frozenset()
        """Replicated tensors that other ranks write in this generation."""
        self.saving = Saving(work.checkpoint, Saver(storage, self._published, channel.tell_trouble), page)

    def begin(self, state: State, evaluation: dict[str, float], plan: Plan, group: Group) -> None:
        """Begin a save of the state, with the metrics of its last evaluation, unless it was begun before."""
        if self.saving.has(state.step):
            return
        head = {
            "samples": self._sampling.samples_before(state.step),
            "ledger": state.ledger.hex(),
            "epoch_ledger": state.epoch_ledger.hex(),
            "evaluation": evaluation,
            "sampling": asdict(self._sampling),
            "class": self.numeric_class,
            "records": msgspec.to_builtins(self.saving.records()),
        }
        twins = place_of(plan, group.rank).twins
        share, weights = (twins.index(group.rank), len(twins)), frozenset(state.weights)
        origins = msgspec.to_builtins(self.origins)
        save = Save(
            self._job,
            state.step,
            plan.generation,
            group.rank,
            group.size,
            head,
            weights,
            share,
            self.duplicates,
            origins,
        )
        others = state.arrays if plan.is_smaller(group.rank) else state.others  # whole replicas have all that it has
        mine = {name: array for name, array in state.arrays.items() if name not in others}
        self.saving.begin(save, mine, plan, group.look)
        self._page.enter(Activity.IDLE, state.step)

    def _published(self, save: Save, number: int) -> None:
        """Report a published checkpoint. Called by the saver's thread."""
        self.saving.note_published(save.step)
        self._channel.tell_checkpoint(save.generation, save.step, number)
