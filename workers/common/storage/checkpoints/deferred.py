"""Deferred server-side copies of the checkpoint that a job starts from, so that its submission does not wait for them.

The submission stores the list of files. They are copied before the new job starts, and before the source job deletes
any checkpoint file, whichever comes first. Several processes may do so at once. See docs/decisions/fault-tolerance.md.

The order of operations keeps a concurrent deletion from removing the source too early. The submission records the files
under `copies/`, and then checks that the source's manifest still exists. Retention and deletion remove a manifest, then
complete the recorded copies, and only then remove files.
"""

import json
import time
from collections.abc import Mapping

from workers.common.errors import StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.common.storage.threads import map_ahead

PREFIX = "copies"
"""It is outside the jobs' folders, which isolated ranks can write to."""
MAX_IMMEDIATE_BYTES = 1 << 30
CONCURRENT_COPIES = 8
MAX_CONCURRENT_COPIES = 64
COPY_WINDOW_BYTES = 8 << 30
"""More files are copied at once while they fit this. A slow store must finish each within the timeout of a request."""
MISSING_FILE_SECONDS = 3600
"""For this long after the submission, a missing file keeps its job from deleting checkpoint files."""


def copy_files(storage: Storage, sources: Mapping[str, str], concurrency: int = CONCURRENT_COPIES) -> None:
    """Have the storage copy files. `sources` maps each new key to an existing one."""
    for _ in map_ahead(lambda item: storage.copy(item[1], item[0]), sources.items(), concurrency):
        pass


def defer_copies(storage: Storage, source: str, target: str, files: Mapping[str, str], largest: int) -> None:
    """Record that job `target` needs copies of files of job `source`, of at most `largest` bytes each.

    The caller must then check that their manifest still exists. If so, whoever deletes it will see the record.
    """
    concurrency = min(max(COPY_WINDOW_BYTES // largest, CONCURRENT_COPIES), MAX_CONCURRENT_COPIES)
    storage.put(f"{PREFIX}/{source}/{target}", json.dumps({"files": files, "concurrency": concurrency}).encode())


def list_deferred(storage: Storage, *, source: str = "", target: str = "") -> list[str]:
    """Return the keys of the records of the copies from one job, or to one."""
    keys = storage.list(f"{PREFIX}/{source}") if storage.is_remote else []
    return [key for key in keys if target in ("", key.rpartition("/")[2])]


def complete_copies(storage: Storage, *, source: str = "", target: str = "") -> None:
    """Make the deferred copies from one job, or to one. A record is deleted only when all of its copies are complete.

    Raises StorageUnavailable if a file is missing, and the next call continues. With `source`, a lost file is
    eventually skipped, so that the caller can delete the files that were copied. Its record stays in case it returns.
    """
    for key in list_deferred(storage, source=source, target=target):
        if (data := storage.read(key)) is None:
            continue
        record = json.loads(data)
        files = record["files"]
        results = map_ahead(lambda item: _complete_copy(storage, *item), files.items(), record["concurrency"])
        missing = [file for file, is_copied in zip(files.values(), results, strict=True) if not is_copied]
        if not missing:
            storage.delete(key)
            continue
        is_abandoned = storage.size(key) is None
        may_skip = is_abandoned or (bool(source) and _are_lost(storage, key, missing))
        if not may_skip:
            raise StorageUnavailable(Reason.of("copy_source_missing", job=key.rpartition("/")[2], key=missing[0]))


def _complete_copy(storage: Storage, target: str, source: str) -> bool:
    """Copy a file, and compare the sizes. Return False if both the file and its copy are missing."""
    try:
        storage.copy(source, target)
    except (StorageUnavailable, StorageRefused):
        raise
    except StorageError:
        if storage.size(source) is not None:
            raise
    if (size := storage.size(source)) is None:
        return storage.size(target) is not None  # Muster deletes a source only after this comparison
    if storage.size(target) != size:  # `copy` keeps whatever an earlier attempt has left
        storage.upload(target, storage.read_stream(source, 0, size), size, overwrite=True)
        if storage.size(target) != size:
            raise StorageUnavailable(Reason.of("copy_incomplete", source=source, target=target, size=size))
    return True


def _are_lost(storage: Storage, record: str, missing: list[str]) -> bool:
    """Return whether the wait has ended and listings lack the files too, so that deleting their folders spares them."""
    folders = {key.rpartition("/")[0] for key in (record, *missing)}
    modified = {item.key: item.modified for folder in folders for item in storage.scan(folder)}
    has_waited = record in modified and time.time() - modified[record] >= MISSING_FILE_SECONDS
    return has_waited and modified.keys().isdisjoint(missing)
