"""Collection of rank records (steps, metrics, checkpoints, log lines) with at-least-once delivery.

Hosts buffer records until the controller acknowledges them. Checkpoints also embed records, so that they survive the
loss of a host.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Literal

import msgspec
import structlog

from service.clock import IntervalTimer
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.health.failure import CORRUPTION
from service.control.state.job import Event, Job, Snapshot
from service.control.state.observation import Reporting, Seen
from service.controller.stores import Stores
from workers.common.storage.completions import delete_completions
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import (
    Checkpoint,
    Entry,
    conformance_folder,
    read_summaries,
    remove_debris,
    retire,
    seal,
    select_valid_checkpoints,
)
from workers.common.wire.reports import Record
from workers.common.wire.untrusted import check_records

log = structlog.get_logger()
RECORDS_INTERVAL = timedelta(seconds=1)
"""Collection interval per host."""
BATCHES_PER_VISIT = 4
"""The most batches taken from a host at once, so that a burst of log lines does not stall the other jobs."""
Collected = Literal["all", "some", "no response"]


class Records:
    """Collects host records. `on_checkpoint` is called for each job with a new checkpoint."""

    def __init__(self, stores: Stores, cluster: Cluster, on_checkpoint: Callable[[Snapshot], None]) -> None:
        self._stores = stores
        self._cluster = cluster
        self._on_checkpoint = on_checkpoint
        self._collection_timers: dict[str, IntervalTimer] = {}
        self._unstored: dict[str, list[Event]] = {}
        """By job: the events of acknowledged records, until the database has accepted them."""

    def forget(self, job: str) -> None:
        """Discard the cached state of a job that has ended."""
        self._collection_timers.pop(job, None)
        self._unstored.pop(job, None)

    def take_due(self, snapshot: Snapshot, seen: Seen, now: datetime) -> None:
        """Periodically collect the pending records of every host."""
        if not self._collection_timers.setdefault(snapshot.job.id, IntervalTimer(RECORDS_INTERVAL)).begin_if_due(now):
            return
        self._store_events(snapshot.job, now)
        observations = seen.hosts
        for host in snapshot.hosts:
            match observations.get(host.number):
                case Reporting(report, is_reachable=True) if report.pending > 0:
                    if self.take(snapshot, host.number, now) == "no response":  # the observations may be stale by now
                        observations = self._cluster.observe(snapshot.job.id)

    def take(self, snapshot: Snapshot, number: int, now: datetime) -> Collected:
        """Collect a host's next records. Requesting a batch acknowledges the previous one."""
        job = snapshot.job.id
        self._store_events(snapshot.job, now)
        last = self._stores.jobs.drained(job, number)
        for _ in range(BATCHES_PER_VISIT):
            if (batch := self._cluster.drain(HostName(job, number), last)) is None:
                return "no response"
            if not batch.records:
                return "all"
            self._unstored[job] = self._stores.bulk.take(job, number, batch.last, batch.records, now)
            self._store_events(snapshot.job, now)
            if any(record.kind == "checkpoint" for record in batch.records):
                self._on_checkpoint(snapshot)
            if batch.is_all:
                return "all"
            last = batch.last
        return "some"

    def _store_events(self, job: Job, now: datetime) -> None:
        if job.id in self._unstored:
            self._stores.jobs.add_events(job.id, job.generation, self._unstored[job.id], now)
            del self._unstored[job.id]

    def close_generation(self, snapshot: Snapshot, now: datetime) -> None:
        """Remove a job's incomplete saves, and collect the records in its checkpoints, the only copy for a lost host.

        Call this only after all of its hosts have exited. Raises StoragePending until the storage has responded.
        """
        job = snapshot.job
        ended = snapshot.generation
        trusted = None
        if ended is not None and ended.outcome == CORRUPTION:
            trusted = int(ended.seconds["cause_step"])
            self._stores.bulk.rewind(job.id, trusted)
        clean_up = partial(_clean_up_and_read_lineage, self._stores.storage, snapshot, trusted)
        lineage = self._stores.tasks.poll(job.id, "cleanup", job.generation, clean_up)
        for entry in select_valid_checkpoints(lineage):
            if isinstance(entry, Checkpoint):
                published = Record("checkpoint", entry.generation, entry.step, "", float(entry.number))
                store_embedded_records(self._stores, job, entry, now, published)


def _clean_up_and_read_lineage(storage: Storage, snapshot: Snapshot, trusted: int | None) -> list[Entry]:
    """After a failed audit, also void the checkpoints beyond step `trusted`, even if the job does not restart."""
    job = snapshot.job.id
    remove_debris(storage, job, snapshot.job.generation)
    if trusted is not None:
        fence = seal(storage, job, snapshot.last + 1, trusted, is_rewind=True)
        delete_completions(storage, job, trusted)
        # The faulty device may have made the recordings, or run the reference. The next generation checks again.
        storage.delete_tree(conformance_folder(job))
        for entry in read_summaries(storage, job, fence.number):
            if isinstance(entry, Checkpoint) and entry.step > trusted:
                retire(storage, job, entry.number)
    return read_summaries(storage, job)


def store_embedded_records(stores: Stores, job: Job, entry: Checkpoint, now: datetime, *more: Record) -> None:
    """Store the records embedded in a checkpoint, skipping duplicates."""
    try:  # the storage gateway has validated the whole manifest, but not its summary
        carried = check_records(msgspec.convert(entry.manifest["head"].get("records", []), tuple[Record, ...]))
    except (msgspec.DecodeError, ValueError, TypeError) as error:
        log.warning("a checkpoint has invalid records", job=job.id, number=entry.number, why=repr(error))
        carried = ()
    events = stores.bulk.keep(job.id, (*carried, *more), now)
    stores.jobs.add_events(job.id, job.generation, events, now)
