"""Assembly of a rank's checkpoint shard and manifest metadata. Scheduling is in saving.py."""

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
    """Starts a rank's checkpoint saves and reports them to its host."""

    def __init__(
        self, work: Work, sampling: Sampling, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self._job, self._sampling, self._channel, self._page = work.job, sampling, channel, page
        self.numeric_class: dict[str, str] = {}
        """The software and hardware properties that determine bitwise results."""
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
        others = state.arrays if plan.is_smaller(group.rank) else state.others  # full replicas write these
        mine = {name: array for name, array in state.arrays.items() if name not in others}
        self.saving.begin(save, mine, plan, group.look)
        self._page.enter(Activity.IDLE, state.step)

    def _published(self, save: Save, number: int) -> None:
        """Report a published checkpoint. Called by the saver's thread."""
        self.saving.note_published(save.step)
        self._channel.tell_checkpoint(save.generation, save.step, number)
