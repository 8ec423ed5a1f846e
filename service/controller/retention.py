"""Checkpoint retention (`checkpoint.keep`).

An old checkpoint is deleted only after a verified one supersedes it, and the metrics that the old one embeds have been
written to the database. Damaged checkpoints do not count toward `keep`. `select_kept` lists those that stay as well.

A checkpoint that fails a verification is marked in its row. The mark only makes retention keep more, so a single failed
read is enough. A restart still tries the checkpoint, and any successful read ends the mark.
"""

from concurrent.futures import Executor, Future
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

import structlog

from service.clock import IntervalTimer
from service.control.state.job import Event, Snapshot
from service.controller.records import store_embedded_records
from service.controller.stores import Stores
from service.errors import LeaseLost, StorageMismatch, StoreUnavailable
from service.store.job_state.checkpoints import CheckpointRow
from workers.common.errors import StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries, select_kept
from workers.common.storage.checkpoints.verifying import find_survivor, supersedes

RETRY_INTERVAL = timedelta(seconds=5)

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Verification:
    """A background verification of a job's latest checkpoints."""

    snapshot: Snapshot
    newest: int
    """The newest checkpoint when the check began."""
    found: Future[tuple[Checkpoint | None, list[Checkpoint]]]
    """The latest intact checkpoint, and the summaries of all checkpoints."""


class Retention:
    """Deletes checkpoints beyond `checkpoint.keep`. Verification runs on `background`, since states can be large."""

    def __init__(self, stores: Stores, background: Executor) -> None:
        self._stores = stores
        self._background = background
        self._verifications: dict[str, Verification] = {}
        self._deletions: dict[Future[None], Snapshot] = {}
        self._interrupted: dict[str, Snapshot] = {}
        """The jobs whose cleanup met an outage. They are verified again, since the storage may have lost files."""
        self._retry_timer = IntervalTimer(RETRY_INTERVAL)

    def start_verification(self, snapshot: Snapshot) -> None:
        """Start verifying the latest checkpoints if the job has more than `checkpoint.keep`."""
        job = snapshot.job.id
        if job in self._verifications:
            return
        stored = [number for number, _ in self._stores.bulk.checkpoints(job)]
        was_interrupted = self._interrupted.pop(job, None) is not None
        if len(stored) > snapshot.job.spec.checkpoint.keep or (stored and was_interrupted):
            found = self._background.submit(verify_latest, self._stores, job)
            self._verifications[job] = Verification(snapshot, stored[-1], found)

    def prune(self, now: datetime) -> None:
        """Delete old checkpoints of the jobs whose check has ended."""
        finished = [job for job, verification in self._verifications.items() if verification.found.done()]
        for job in finished:
            verification = self._verifications.pop(job)
            try:
                self._retire(verification.snapshot, *verification.found.result(), now)
            except (LeaseLost, StoreUnavailable):
                raise
            except StorageMismatch:
                self._report_kept(
                    verification.snapshot, Reason.of("storage_not_owned", storage=self._stores.storage_name), now
                )
            except Exception as error:  # noqa: BLE001 - it must not hold up other jobs
                self._note_failure(verification.snapshot, error)
            # A checkpoint may have been published during the verification, or the job deleted.
            if any(number > verification.newest for number, _ in self._stores.bulk.checkpoints(job)):
                self.start_verification(verification.snapshot)
        self._retry_interrupted(now)

    def _report_kept(self, snapshot: Snapshot, why: Reason, now: datetime) -> None:
        self._stores.jobs.add_events(snapshot.job.id, snapshot.job.generation, [Event("CHECKPOINT_KEPT", why)], now)

    def _note_failure(self, snapshot: Snapshot, error: BaseException) -> None:
        if isinstance(error, StorageUnavailable | StoreUnavailable):
            self._interrupted[snapshot.job.id] = snapshot
        else:  # the job's next checkpoint tries again
            log.warning("checkpoint cleanup failed", job=snapshot.job.id, why=repr(error))

    def _retry_interrupted(self, now: datetime) -> None:
        for deletion in [each for each in self._deletions if each.done()]:
            snapshot = self._deletions.pop(deletion)
            if (error := deletion.exception()) is not None:
                self._note_failure(snapshot, error)
        if self._interrupted and self._retry_timer.begin_if_due(now):
            for snapshot in [*self._interrupted.values()]:
                self.start_verification(snapshot)

    def _retire(self, snapshot: Snapshot, survivor: Checkpoint | None, stored: list[Checkpoint], now: datetime) -> None:
        """Delete the surplus checkpoints: first their rows, then their files."""
        job = snapshot.job
        stores = self._stores
        if survivor is None:
            self._report_kept(snapshot, Reason.of("none_verifies"), now)
            return
        entries = {entry.number: entry for entry in stored}
        for row in select_surplus(snapshot, stores.checkpoints.load(job.id), entries, survivor):
            if not row.is_deleted:
                if row.number in entries:  # after a host failure, this may be the only copy of its records
                    store_embedded_records(stores, job, entries[row.number], now)
                stores.bulk.forget_checkpoint(job.id, row.number)
            deletion = stores.tasks.executor.submit(stores.deleter.delete_superseded, job.id, [row.number])
            self._deletions[deletion] = snapshot


def select_surplus(
    snapshot: Snapshot, rows: list[CheckpointRow], stored: dict[int, Checkpoint], survivor: Checkpoint
) -> list[CheckpointRow]:
    """Return the checkpoints that `keep` good ones follow, including those whose deletion was interrupted."""
    policy = snapshot.job.spec.checkpoint
    unmarked = (row.number for row in rows if not (row.is_deleted or row.is_damaged))
    good = [number for number in unmarked if number in stored and number <= survivor.number]
    if len(good) < policy.keep:
        return []
    remaining = (row for row in rows if row.number in stored or not row.is_deleted)
    # A row stands in for a missing manifest, so that a requested or pinned checkpoint can still return.
    entries = {row.number: Checkpoint(row.number, -1, row.step, {}) for row in remaining}
    old = {number for number in entries if number < good[-policy.keep]}
    entries |= stored
    surplus = {number for number in old if supersedes(survivor, entries[number])}
    surplus -= select_kept([*entries.values()], entries.keys() - surplus, policy.keep_every, policy.keep_at)
    # A rank may still read the checkpoint from which the generation started.
    started_from = snapshot.generation.from_step if snapshot.generation is not None else None
    return [row for row in rows if row.number in surplus and row.step != started_from]


def verify_latest(stores: Stores, job: str) -> tuple[Checkpoint | None, list[Checkpoint]]:
    """Return the newest recorded checkpoint that verifies, and the job's summaries after the verification."""
    stores.checkpoints.require_own_storage(stores.storage)
    unmarked = {row.number for row in stores.checkpoints.load(job) if not (row.is_deleted or row.is_damaged)}
    survivor = find_survivor(stores.storage, job, unmarked, partial(stores.checkpoints.mark, job))
    return survivor, [entry for entry in read_summaries(stores.storage, job) if isinstance(entry, Checkpoint)]
