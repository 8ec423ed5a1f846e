"""Checkpoint retention (`checkpoint.keep`).

An old checkpoint is deleted only after a newer one has been verified, and the metrics that the old one embeds have been
written to the database. `select_kept` lists those that stay in addition.

Each rank verifies its own files before the checkpoint is published, so the controller checks only their sizes. It
reads the files that ranks of earlier releases have written.
"""

from collections.abc import Collection
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

import structlog

from service.control.state.job import Event, Snapshot
from service.controller.records import store_embedded_records
from service.controller.stores import Stores
from service.errors import LeaseLost, StoreUnavailable
from workers.common.errors import CorruptFile, StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import Checkpoint, read_manifest, read_summaries, retire, select_kept
from workers.common.storage.verifying import is_unverified, verify_files

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Verification:
    """A background verification of a job's latest checkpoints."""

    snapshot: Snapshot
    newest: int
    """The newest checkpoint when the check began."""
    found: Future[tuple[int | None, list[Checkpoint]]]
    """The latest intact checkpoint, and the summaries of all checkpoints."""


class Retention:
    """Deletes checkpoints beyond `checkpoint.keep`. Verification runs on `background`, since states can be large."""

    def __init__(self, stores: Stores, background: Executor) -> None:
        self._stores = stores
        self._background = background
        self._verifications: dict[str, Verification] = {}
        self._deletions: dict[tuple[str, int], Future[None]] = {}

    def start_verification(self, snapshot: Snapshot) -> None:
        """Start verifying the latest checkpoints if the job has more than `checkpoint.keep`."""
        job = snapshot.job.id
        keep = snapshot.job.spec.checkpoint.keep
        stored = [number for number, _ in self._stores.bulk.checkpoints(job)]
        if len(stored) > keep and job not in self._verifications:
            found = self._background.submit(verify_latest, self._stores.storage, job, stored[-keep:])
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
            except Exception as error:  # it must not hold up other jobs; the job's next checkpoint tries again
                log.warning("checkpoint cleanup failed", job=job, why=repr(error))
            # A checkpoint may have been published during the verification, or the job deleted.
            if any(number > verification.newest for number, _ in self._stores.bulk.checkpoints(job)):
                self.start_verification(verification.snapshot)
        self._retry_deletions()

    def _start_deletion(self, job: str, number: int) -> None:
        self._deletions[job, number] = self._stores.tasks.executor.submit(retire, self._stores.storage, job, number)

    def _retry_deletions(self) -> None:
        """Repeat the deletions that met an outage. Their rows are gone, so no later verification would."""
        finished = [name for name, deletion in self._deletions.items() if deletion.done()]
        for job, number in finished:
            error = self._deletions.pop((job, number)).exception()
            if isinstance(error, StorageUnavailable):
                self._start_deletion(job, number)
            elif error is not None:
                log.warning("checkpoint cleanup failed", job=job, why=repr(error))

    def _retire(self, snapshot: Snapshot, verified: int | None, stored: list[Checkpoint], now: datetime) -> None:
        """Delete surplus checkpoints older than the verified one: first each row, then its files."""
        job = snapshot.job
        old = self._stores.bulk.checkpoints(job.id)[: -job.spec.checkpoint.keep]
        if verified is None:
            kept = Event("CHECKPOINT_KEPT", Reason.of("none_verifies"))
            self._stores.jobs.add_events(job.id, job.generation, [kept], now)
            return
        entries = {item.number: item for item in stored}
        started_from = snapshot.generation.from_step if snapshot.generation is not None else None
        surplus = {number for number, _ in old if number < verified}
        policy = job.spec.checkpoint
        surplus -= select_kept(stored, entries.keys() - surplus, policy.keep_every, policy.keep_at)
        for number, step in old:
            # A rank may still read the checkpoint from which the generation started.
            if number in surplus and step != started_from:
                if number in entries:  # after a host failure, this may be the only copy of its records
                    store_embedded_records(self._stores, job, entries[number], now)
                self._stores.bulk.forget_checkpoint(job.id, number)
                self._start_deletion(job.id, number)


def verify_latest(storage: Storage, job: str, numbers: Collection[int]) -> tuple[int | None, list[Checkpoint]]:
    """Return the newest of these checkpoints that verifies, and the job's summaries after the verification."""
    newest = reversed([entry for entry in _checkpoints(storage, job) if entry.number in numbers])
    intact = next((entry.number for entry in newest if _is_intact(storage, job, entry)), None)
    return intact, _checkpoints(storage, job)


def _is_intact(storage: Storage, job: str, summary: Checkpoint) -> bool:
    with suppress(CorruptFile):
        verify_files(storage, read_manifest(storage, job, summary), is_unverified)
        return True
    return False


def _checkpoints(storage: Storage, job: str) -> list[Checkpoint]:
    return [entry for entry in read_summaries(storage, job) if isinstance(entry, Checkpoint)]
