"""Periodic tasks in threads of the API process: deleted jobs, long fingerprints, retention, inputs and storage totals.

Every task is idempotent and derived from committed rows, so several API processes may run them at once.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

import structlog

from service.backend import Backend
from service.errors import StoreUnwritable
from service.housekeeping.fingerprints import archive_blocks, list_due_blocks
from service.housekeeping.purging import collect_inputs, purge_job, remove_abandoned_writes, revisit_deletion
from service.housekeeping.retention import apply_retention, expire_records, find_due
from service.housekeeping.storage_usage import publish_totals
from workers.common.errors import DiskUnwritable, StorageUnavailable

PURGE_SECONDS = 2
ARCHIVE_SECONDS = 10
CLEANUP_SECONDS = 3600
RETRY_SECONDS = 60
DISK_SECONDS = 2

log = structlog.get_logger()


def start_housekeeping(back: Backend) -> None:
    """Start the cleanup threads. Purging has its own, so that a long cleanup does not delay it."""
    for task, seconds in (
        (purge_deleted_jobs, PURGE_SECONDS),
        (archive_fingerprints, ARCHIVE_SECONDS),
        (clean_up, CLEANUP_SECONDS),
        (watch_disks, DISK_SECONDS),
    ):
        threading.Thread(target=_repeat, args=(task, back, seconds), name=task.__name__, daemon=True).start()


def watch_disks(back: Backend) -> None:
    """Measure the disks, and store the audit log entries that were deferred while the disk was full."""
    back.disks.refresh()
    with suppress(StoreUnwritable):  # the status reports it
        back.audit_log.flush()


def purge_deleted_jobs(back: Backend) -> None:
    """Remove the files, metrics and logs of newly deleted jobs. `clean_up` retries a purge that fails."""
    if tombstones := back.cleanup.list_tombstones(is_visited=False):
        back.cleanup.checkpoints.require_own_storage(back.storage)
    for tombstone in tombstones:
        # After such an error the next call tries again, and the other jobs' files are removed meanwhile.
        with suppress(StoreUnwritable, DiskUnwritable):
            _attempt(purge_job, back, tombstone, passed_on=(StoreUnwritable, DiskUnwritable))
            back.cleanup.mark_visited(tombstone.job)


def archive_fingerprints(back: Backend) -> None:
    """Move long fingerprints from the database to their jobs' storage."""
    if due := list_due_blocks(back):
        back.cleanup.checkpoints.require_own_storage(back.storage)
    for job, numbers in due.items():
        _attempt(archive_blocks, back, numbers, job, passed_on=(StoreUnwritable, StorageUnavailable))


def clean_up(back: Backend) -> None:
    """Apply the retention rules, collect garbage, and update the storage totals."""
    clock = back.cleanup.retention.advance_clock(back.now())
    has_new_gap = bool(clock.gaps) and clock.gaps[-1][1] == clock.now
    if has_new_gap:
        start = clock.gaps[-1][0].isoformat()
        log.warning("the API was down or the clock jumped; retention does not count this time", since=start)
    back.cleanup.checkpoints.require_own_storage(back.storage)
    rules = back.cleanup.retention.load_rules()
    for job, _ in find_due(back, rules, rules.teams, clock):
        _attempt(apply_retention, back, clock, job)
    for tombstone in back.cleanup.list_tombstones(is_visited=True):
        _attempt(revisit_deletion, back, clock, tombstone)
    limits = rules.resolve_limits(None)
    _attempt(collect_inputs, back, clock, limits.input_days)
    _attempt(expire_records, back, clock, limits)
    _attempt(remove_abandoned_writes, back, clock)
    _attempt(publish_totals, back)


def _repeat(task: Callable[[Backend], None], back: Backend, seconds: float) -> None:
    while True:
        time.sleep(seconds if _attempt(task, back) else RETRY_SECONDS)


def _attempt(
    task: Callable[..., None], back: Backend, *arguments: object, passed_on: tuple[type[Exception], ...] = ()
) -> bool:
    """Run a task and return whether it succeeded. A failure is logged, and does not hold up the other tasks."""
    try:
        task(back, *arguments)
    except passed_on:
        raise
    except Exception:
        log.exception("housekeeping failed and will be retried", task=task.__name__, on=repr(arguments[-1:]))
        return False
    return True
