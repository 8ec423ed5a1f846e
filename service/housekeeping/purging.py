"""Garbage collection of what deleted jobs leave behind: files, metrics, logs, and inputs that no job references."""

from collections.abc import Iterator
from datetime import timedelta
from functools import partial

from service.backend import Backend
from service.control.lifecycle.retention import RetentionClock
from service.housekeeping.deletion import Deleter
from service.settings import Settings
from service.store.job_state.cleanup import Tombstone
from workers.common.jobfolder import bundle
from workers.common.spec.model import DIGEST
from workers.common.storage.artifacts.uploads import list_retained
from workers.common.storage.config import CONFIG_FILE, Timeouts, load_config
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Storage
from workers.common.storage.multipart import abort_uploads

TOMBSTONE_LIFETIME = timedelta(days=30)
MAX_WRITE_DURATION = timedelta(days=1)
"""An incomplete multipart upload of this age is abandoned."""


def locate_tensorboard(back: Backend, job: str, name: str) -> tuple[Storage, str]:
    """Return the storage and the key prefix of a job's TensorBoard files."""
    return FolderStorage(Settings(home=back.home).tensorboard), f"{name}-{job}"


def purge_job(back: Backend, tombstone: Tombstone) -> None:
    """Remove a deleted job's files, metrics and logs. Idempotent."""
    Deleter(back.cleanup.checkpoints, back.storage).delete_job(tombstone.job)
    tensorboard, prefix = locate_tensorboard(back, tombstone.job, tombstone.name)
    tensorboard.delete_tree(prefix)
    back.cleanup.purge_records(tombstone.job)


def revisit_deletion(back: Backend, clock: RetentionClock, tombstone: Tombstone) -> None:
    """Purge a job again, after a failure or a late write, and expire its tombstone once nothing is left."""
    purge_job(back, tombstone)
    if clock.measure_age(tombstone.deleted) >= TOMBSTONE_LIFETIME:
        back.cleanup.drop_tombstone(tombstone.job)


def collect_inputs(back: Backend, clock: RetentionClock, days: int) -> None:
    """Remove the bundles and uploads that no job has referenced, and nobody has uploaded again, for `days`."""
    back.cleanup.checkpoints.require_own_storage(back.storage)  # the pruning before may have taken hours
    stored = {*_list_bundles(back.storage), *list_retained(back.storage)}
    marks = back.cleanup.inputs.mark_unused([digest for digest in stored if DIGEST.fullmatch(digest)], clock.now)
    for digest, since in marks.items():
        if clock.measure_age(since) >= timedelta(days=days):
            back.cleanup.inputs.collect(digest, since, back.now(), partial(_remove_input, back))
    back.uploads.remove_expired(clock.find_cutoff(days))


def remove_abandoned_writes(back: Backend, clock: RetentionClock) -> None:
    """Abort the multipart uploads of killed processes. Those of a job are also aborted whenever its ranks stop."""
    if (config := load_config(back.home / CONFIG_FILE)) is not None:
        abort_uploads(config, Timeouts(), "", clock.now - MAX_WRITE_DURATION)


def _list_bundles(storage: Storage) -> Iterator[str]:
    prefix, _, suffix = bundle.key("*").partition("*")
    return (key.removeprefix(prefix).removesuffix(suffix) for key in storage.list(prefix))


def _remove_input(back: Backend, digest: str) -> None:
    back.storage.delete(bundle.key(digest))
    back.uploads.release(digest)
