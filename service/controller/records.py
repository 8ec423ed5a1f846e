"""Collection of rank records (steps, metrics, checkpoints, log lines) with at-least-once delivery.

Hosts buffer records until the controller acknowledges them. Checkpoints also embed records, so that they survive the
loss of a host.
"""

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Literal

import msgspec
import structlog

from service.clock import IntervalTimer
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.health.failure import CORRUPTION
from service.control.state.job import Event, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Reporting, Seen
from service.controller.resumption import seal_after_rows
from service.controller.stores import Stores
from service.errors import LeaseLost, StorageMismatch, StoreUnavailable
from service.store.job_state.continuation import CONTINUATION
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import Checkpoint, Entry, read_summaries, select_valid_checkpoints
from workers.common.wire.reports import HostReport, Record
from workers.common.wire.untrusted import check_records

log = structlog.get_logger()
RECORDS_INTERVAL = timedelta(seconds=1)
"""Collection interval per host."""
BATCHES_PER_VISIT = 4
"""The most batches taken from a host at once, so that a burst of log lines does not stall the other jobs."""
HOSTS_PER_VISIT = 32
"""The most hosts of a job that are asked for records at once. Each call blocks the loop, so the others take turns."""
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
        self._last_visited: dict[str, int] = {}
        """By job: the host after which the next periodic collection begins."""
        self._emptied: dict[str, dict[int, int]] = {}
        """By job and terminating host: the sequence number of its report when its last records were collected."""

    def forget(self, job: str) -> None:
        """Discard the cached state of a job that has ended."""
        for part in (self._collection_timers, self._unstored, self._last_visited, self._emptied):
            part.pop(job, None)

    def take_due(self, snapshot: Snapshot, seen: Seen, now: datetime) -> None:
        """Periodically collect the pending records of the next hosts."""
        job = snapshot.job.id
        if not self._collection_timers.setdefault(job, IntervalTimer(RECORDS_INTERVAL)).begin_if_due(now):
            return
        self._store_events(snapshot.job, now)
        observations = seen.hosts
        last = self._last_visited.pop(job, 0)
        budget = HOSTS_PER_VISIT
        unresponsive_nodes = set()
        for host in sorted(snapshot.hosts, key=lambda host: host.number <= last):
            report = _get_current_report(observations.get(host.number))
            if report is None or not report.pending or host.node in unresponsive_nodes:
                continue
            collected = self.take(snapshot, host.number, now)
            if collected == "no response":
                unresponsive_nodes.add(host.node)
                observations = self._cluster.observe(job)  # they may be stale by now
            budget -= BATCHES_PER_VISIT if collected == "some" else 1
            if budget <= 0:
                self._last_visited[job] = host.number
                return

    def take_last(self, snapshot: Snapshot, numbers: Sequence[int], now: datetime) -> set[int]:
        """Collect the last records of terminating hosts. Return the hosts that must wait for another call."""
        job = snapshot.job.id
        before = self._emptied.get(job, {})
        emptied = {number: before[number] for number in numbers if number in before}
        self._emptied[job] = emptied
        observations = self._cluster.observe(job)
        budget = HOSTS_PER_VISIT
        waiting = set()
        for number in numbers:
            report = _get_current_report(observations.get(number))
            if report is None or emptied.get(number) == report.seq:
                continue
            if budget > 0 and self._empty_host(snapshot, number, now):
                emptied[number] = report.seq
                observations = self._cluster.observe(job)  # the call may have blocked
            else:
                waiting.add(number)
            budget -= 1
        return waiting

    def _empty_host(self, snapshot: Snapshot, number: int, now: datetime) -> bool:
        """Collect a host's last records, and return whether it may be terminated. A failure does not prevent that."""
        try:
            return self.take(snapshot, number, now) != "some"
        except (LeaseLost, StoreUnavailable):
            raise
        except Exception as error:
            job = snapshot.job
            log.exception("records of a host are lost", job=job.id, host=number)
            text = Reason.of("records_lost", host=number, why=f"{type(error).__name__}: {error}"[:2000])
            self._stores.jobs.add_events(job.id, job.generation, [Event("TROUBLE", text)], now)
            return True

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
        clean_up = partial(_clean_up_and_read_lineage, self._stores, snapshot, trusted)
        lineage = self._stores.tasks.poll(job.id, "cleanup", job.generation, clean_up)
        for entry in select_valid_checkpoints(lineage):
            if isinstance(entry, Checkpoint):
                published = Record("checkpoint", entry.generation, entry.step, "", float(entry.number))
                store_embedded_records(self._stores, job, entry, now, published)
        self._announce_continuation(job, now)

    def _announce_continuation(self, job: Job, now: datetime) -> None:
        """Say where a stopped script continues. Only now are its last checkpoint and resume decision stored."""
        restarts = job.ending is Phase.WAITING and job.desired_run != "cancel"
        if not (restarts and job.spec.depends_on_ranks and job.step):
            return
        if not self._stores.continuations.is_announced(job.id, job.generation):
            text = self._stores.continuations.load(job.id).describe()
            self._stores.jobs.add_events(job.id, job.generation, [Event(CONTINUATION, text)], now)


def _get_current_report(observed: HostSeen | None) -> HostReport | None:
    """Return the report of a host that answers. Asking another for its records would block the loop."""
    return observed.report if isinstance(observed, Reporting) and observed.is_reachable else None


def _clean_up_and_read_lineage(stores: Stores, snapshot: Snapshot, trusted: int | None) -> list[Entry]:
    """After a failed audit, also void the checkpoints beyond step `trusted`, even if the job does not restart."""
    job = snapshot.job.id
    try:
        stores.deleter.delete_unpublished(job, snapshot.job.generation)
    except StorageMismatch as error:  # a job can still be paused or cancelled while its storage is not mounted
        if trusted is not None:
            raise
        log.warning("incomplete saves are kept", job=job, why=str(error))
        return []
    if trusted is not None:
        fence = seal_after_rows(stores, job, snapshot.last + 1, trusted, is_rewind=True)
        stores.deleter.delete_voided(job, fence, trusted)
    entries = read_summaries(stores.storage, job)
    stores.deleter.delete_obsolete_seals(job, entries)
    return entries


def store_embedded_records(stores: Stores, job: Job, entry: Checkpoint, now: datetime, *more: Record) -> None:
    """Store the records embedded in a checkpoint, skipping duplicates."""
    try:  # the storage gateway has validated the whole manifest, but not its summary
        carried = check_records(msgspec.convert(entry.manifest["head"].get("records", []), tuple[Record, ...]))
    except (msgspec.DecodeError, ValueError, TypeError) as error:
        log.warning("a checkpoint has invalid records", job=job.id, number=entry.number, why=repr(error))
        carried = ()
    events = stores.bulk.keep(job.id, (*carried, *more), now)
    stores.jobs.add_events(job.id, job.generation, events, now)
