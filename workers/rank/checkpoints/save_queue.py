"""The queue of pinned checkpoints that upload while training continues, and its recovery after a regroup.

Each rank keeps a copy of its whole partition until the checkpoint is published, so any one replica can complete the
save. All members write a shard of every save, in step order. A published checkpoint therefore implies that all earlier
pinned ones are published, and a restart finds or recomputes each of them. See docs/decisions/fault-tolerance.md.

Each generation divides the queue again among the ranks that announce a copy at the rendezvous. A joining rank learns
the queued steps before it gets the state. If it outlives their holders, it can thus restart the job instead of training
on without a restore point.

Superseded restore points are uploaded too. A restart may land on any published checkpoint, and then needs that one's
restore points.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import msgspec

from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.copies import LocalCopy
from workers.common.wire.headers import PendingSave

Announcements = Sequence[Sequence[PendingSave]]
"""The pending saves of each member, in rank order."""
NO_TENSORS = LocalCopy({}, {})


@dataclass(frozen=True, slots=True)
class QueuedSave:
    """A rank's part in a pending save."""

    pending: PendingSave
    save: Save
    copy: LocalCopy


def list_unpublished(announced: Announcements, published: int, start: int) -> list[PendingSave]:
    """Return the saves that a generation must complete, in step order. It repeats the save of step `start` anyway."""
    saves = [each for own in announced for each in own]
    saves.sort(key=lambda each: (each.step, each.generation))
    latest = {each.step: each for each in saves if published < each.step < start}
    return [msgspec.structs.replace(each, partition=None) for each in latest.values()]


def find_holders(pending: PendingSave, announced: Announcements) -> dict[int, int]:
    """Return the partition that each holder of a copy has, by rank."""
    holders = {}
    for rank, own in enumerate(announced):
        for each in own:
            is_same_save = each.step == pending.step and each.generation == pending.generation
            if is_same_save and each.partition is not None:
                holders[rank] = each.partition
    return holders


def can_complete(pending: PendingSave, announced: Announcements) -> bool:
    """Return whether these ranks hold all partitions of a checkpoint."""
    return len(set(find_holders(pending, announced).values())) == pending.partitions


class SaveQueue:
    """One rank's pending saves. All members list the same steps, including those that joined later."""

    def __init__(self, saver: Saver) -> None:
        self._saver = saver
        self._queued: dict[int, QueuedSave] = {}

    @property
    def steps(self) -> Collection[int]:
        """The steps of the pending saves."""
        return self._queued.keys()

    def list_copies(self) -> list[LocalCopy]:
        """Return the copies that this rank holds."""
        return [each.copy for each in self._queued.values()]

    def announce(self) -> tuple[PendingSave, ...]:
        """Return this rank's `Header.pending`."""
        return tuple(each.pending for each in self._queued.values())

    def add(self, queued: QueuedSave) -> None:
        """Queue a save behind all earlier ones."""
        self._queued[queued.save.step] = queued
        self._saver.enqueue(queued.save, queued.copy)

    def release(self, published: int) -> None:
        """Free the copies up to a published step."""
        while self._queued:
            oldest = next(iter(self._queued))
            if oldest > published:
                break
            del self._queued[oldest]

    def reassign(
        self, job: str, saves: Sequence[PendingSave], announced: Announcements, rank: int, generation: int
    ) -> None:
        """Replace the queue with these saves, each divided among the members that hold its tensors."""
        self._saver.cancel_queued()
        before = self._queued
        self._queued = {}
        for pending in saves:
            holders = find_holders(pending, announced)
            # The publisher must be a holder, because only those have the manifest's metadata.
            writers = [*holders, *(other for other in range(len(announced)) if other not in holders)]
            if rank in holders:
                peers = [other for other, partition in holders.items() if partition == holders[rank]]
                queued = before[pending.step]
                save = replace(queued.save, share=(peers.index(rank), len(peers)))
            else:
                save = Save(job, pending.step, generation, 0, 1, {}, share=(0, 1), origins={})
                queued = QueuedSave(pending, save, NO_TENSORS)
            save = replace(
                save,
                generation=generation,
                writer=writers.index(rank),
                writers=len(writers),
                repeats=pending.generation,
            )
            self.add(replace(queued, save=save))
