"""The one rule by which the service deletes a job's files: the database owns the storage, and has a proof.

Each method requires one kind of proof that no progress is lost. The absence of a file or of a row is never one, because
a copy or a restore may be under way. docs/decisions/fault-tolerance.md lists the callers.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from service.store.job_state.checkpoints import CheckpointStore
from workers.common.storage.artifacts.completions import delete_completions
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    Entry,
    Seal,
    abandon,
    conformance_folder,
    read_summaries,
    remove_debris,
    retire,
    select_obsolete_seals,
)
from workers.common.storage.interface import Storage


@dataclass(frozen=True, slots=True)
class Deleter:
    """Deletes files. All methods are idempotent, and raise StorageMismatch if another database owns the storage."""

    rows: CheckpointStore
    storage: Storage

    def delete_superseded(self, job: str, numbers: Iterable[int]) -> None:
        """Delete checkpoints that a verified one supersedes (`verifying.supersedes`), after their rows."""
        for number in numbers:
            self.rows.require_own_storage(self.storage)
            retire(self.storage, job, number)

    def delete_voided(self, job: str, fence: Seal, trusted: int) -> None:
        """Delete what a job has stored after step `trusted`, which a failed audit has shown to be unreliable."""
        self.rows.require_own_storage(self.storage)
        delete_completions(self.storage, job, trusted)
        # The faulty device may have made the recordings, or run the reference. The next generation checks again.
        self.storage.delete_tree(conformance_folder(job))
        for entry in read_summaries(self.storage, job, fence.number):
            if isinstance(entry, Checkpoint) and entry.step > trusted:
                retire(self.storage, job, entry.number)

    def delete_obsolete_seals(self, job: str, entries: Sequence[Entry]) -> None:
        """Delete the seals among a job's entries that newer seals replace."""
        for fence in select_obsolete_seals(entries):
            self.rows.require_own_storage(self.storage)
            retire(self.storage, job, fence.number)

    def delete_unpublished(self, job: str, generation: int | None = None) -> None:
        """Delete the files of incomplete saves, if the manifests of all recorded checkpoints are there to tell."""
        self.rows.require_own_storage(self.storage)
        recorded = [row.number for row in self.rows.load(job) if not row.is_deleted]
        remove_debris(self.storage, job, generation, recorded)

    def delete_job(self, job: str) -> None:
        """Delete all files of a job that has a tombstone, or that an operator has confirmed to be an orphan."""
        self.rows.require_own_storage(self.storage)
        abandon(self.storage, job)
