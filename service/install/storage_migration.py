"""Migration of an installation from its storage folder to a bucket: copy, verify, and then switch.

The jobs' files are never modified. Until the switch, a marker in the bucket identifies its objects as an unfinished
copy of this folder, which the next run may complete or correct.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from service.control.state.job import Phase
from service.errors import Unsupported
from service.install import lifetime
from service.install.copies import require_independent
from service.install.storage_setup import SERVICE_TIMEOUTS, report_as_unsupported, save_storage
from service.presence import refuse_second_host
from service.settings import Settings, service_mark
from service.store.engine import disposing, open_databases
from service.store.job_state.storage_usage import Sizes, StorageUsageStore, StoredJob
from service.store.ownership import OwnershipStore
from workers.common.spec.model import DIGEST
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.backends import open_home_storage, open_storage
from workers.common.storage.config import CONFIG_FILE, S3Config, find_root, load_config
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Storage
from workers.common.storage.probes import PROBE_PREFIX, select_condition
from workers.common.storage.threads import map_ahead
from workers.data.files.outputs import copy_workspace, is_workspace_file

MARKER = "migration"
CONCURRENT_OBJECTS = 4
MAX_JOBS_NAMED = 5
Progress = Callable[[int, int], None]
"""Called with the number of verified objects and their total."""


def migrate_storage(settings: Settings, config: S3Config, progress: Progress) -> None:
    """Copy and verify everything, and switch the installation to the bucket. Raises Unsupported."""
    with report_as_unsupported():
        require_independent(settings)
    engine, bulk = open_databases(settings.database_url, settings.metrics_url)
    with disposing(engine), disposing(bulk), report_as_unsupported():
        # The marker is copied like any object. Without one, the bucket is tied at the next start.
        ownership = OwnershipStore(engine, open_home_storage(settings.home), find_root(settings.home))
        if ownership.check().marker is not None:
            ownership.tie()  # in a copied home directory, the marker still names the original
        _migrate(settings, config, StorageUsageStore(engine), progress)


def _migrate(settings: Settings, config: S3Config, usage: StorageUsageStore, progress: Progress) -> None:
    if (stored := load_config(settings.home / CONFIG_FILE)) is not None:
        raise Unsupported(f"this installation already uses {stored.url}; only a folder can be migrated")
    jobs = _list_idle_jobs(settings, usage)
    source = FolderStorage(settings.storage)
    if jobs and not source.list("bundles"):  # the switch would succeed with an empty bucket
        raise Unsupported(f"{settings.storage} has none of the jobs' files; mount or restore it, and run this again")
    _refuse_linked_folders(settings.storage)
    _refuse_orphaned_workspaces(source, jobs)
    config = select_condition(config, SERVICE_TIMEOUTS)
    target = open_storage(config.url, config)
    # A home directory on another machine may have the same path, and must not delete the objects of this one.
    _claim_target(target, config.url, f"{service_mark(settings.home)}-{settings.home.stat().st_ino}".encode())
    keys = _map_keys(source)
    _copy_objects(source, target, keys, progress)
    for job in jobs:
        copy_workspace(source, target, job.id, job.bundle)
    if _list_idle_jobs(settings, usage) != jobs or _map_keys(source) != keys:
        raise Unsupported("the installation changed during the migration; stop Muster and run the command again")
    # Invalidate the cached sizes, because hard links have become copies.
    usage.cache_sizes([(replace(job, version=""), Sizes({}, {})) for job in jobs])
    save_storage(settings.home, config)
    target.delete(MARKER)


def _list_idle_jobs(settings: Settings, usage: StorageUsageStore) -> Sequence[StoredJob]:
    """Return all jobs. Raise Unsupported if a rank or the service may write to the folder."""
    jobs = usage.list_jobs(None)[1]
    if active := [job.id for job in jobs if job.phase is not Phase.WAITING and not job.phase.is_terminal]:
        named = ", ".join(active[:MAX_JOBS_NAMED]) + (", ..." if len(active) > MAX_JOBS_NAMED else "")
        raise Unsupported(f"jobs are running: {named}; pause them with `muster pause JOB`, and then stop Muster")
    refuse_second_host(settings.home)
    if lifetime.pid_of(settings.home) is not None or lifetime.is_serving(settings):
        raise Unsupported("cannot migrate while Muster is running; run `muster down`, or stop every `muster serve`")
    return jobs


def _refuse_linked_folders(root: Path) -> None:
    """Raise Unsupported for a link to a folder, whose files no listing finds. A script's own links are copied."""
    for parent, folders, _ in os.walk(root):
        for path in (Path(parent, name) for name in folders):
            if path.is_symlink() and not is_workspace_file(str(path.relative_to(root))):
                raise Unsupported(f"{path} is a link, so its files would not be copied; replace it with the folder")


def _refuse_orphaned_workspaces(source: FolderStorage, jobs: Sequence[StoredJob]) -> None:
    """Raise Unsupported for the working directory of an unknown job, which cannot be copied without its bundle."""
    stored = {key.split("/")[1] for key in source.list("jobs") if is_workspace_file(key)}
    if orphans := sorted(stored - {job.id for job in jobs}):
        raise Unsupported(
            f"{source.place('jobs')} has scripts' files that would not be copied, because the database lacks their "
            f"jobs: {', '.join(orphans)}; move these folders away, or see `muster storage reconcile`"
        )


def _claim_target(target: Storage, url: str, mark: bytes) -> None:
    """Mark an empty prefix as this installation's. Raise Unsupported if it holds anything else."""
    is_empty = all(item.key.startswith(f"{PROBE_PREFIX}/") for item in target.scan(""))
    if is_empty:
        target.put(MARKER, mark)
    if target.read(MARKER) != mark:
        raise Unsupported(f"{url} is not empty; choose a prefix that nothing else uses")
    target.remove_staging("")


def _map_keys(source: FolderStorage) -> dict[str, str]:
    """Return the source key of each target key. Incomplete uploads are left out, and their clients start again."""
    keys = {}
    for key in source.list(""):
        top, _, name = key.partition("/")
        if top == "uploads" and DIGEST.fullmatch(name):
            keys[data_key(name)] = key
        elif top != "uploads" and not is_workspace_file(key):
            keys[key] = key
    return keys


def _copy_objects(source: FolderStorage, target: Storage, keys: Mapping[str, str], progress: Progress) -> None:
    # Muster may have run since an interrupted migration, and deleted jobs or checkpoints that it had copied.
    for key in {item.key for item in target.scan("")} - {*keys, MARKER}:
        target.delete(key)
    copies = map_ahead(partial(_copy_object, source, target, keys), keys, CONCURRENT_OBJECTS)
    for count, _ in enumerate(copies, 1):
        progress(count, len(keys))


def _copy_object(source: FolderStorage, target: Storage, keys: Mapping[str, str], key: str) -> None:
    """Copy an object unless an equal copy exists, and compare the SHA-256 of what the store returns."""
    if (wanted := source.digest(keys[key])) is None:
        raise Unsupported(f"{source.place(keys[key])} vanished during the migration; run the command again")
    if (found := target.digest(key)) == wanted:
        return
    size = wanted[0]
    target.upload(key, source.read_stream(keys[key], 0, size), size, overwrite=found is not None)
    if target.digest(key) != wanted:
        raise Unsupported(f"the copy of {key} has another SHA-256; check the object store and run the command again")
