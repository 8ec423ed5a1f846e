"""Deferred server-side copies of the checkpoint that a job starts from, so that its submission does not wait for them.

The submission stores the list of files. They are copied before the new job starts, and before the source job deletes
any checkpoint file, whichever comes first. Several processes may do so at once. See docs/decisions/checkpoints.md.
"""

import json
from collections.abc import Mapping

from workers.common.errors import StorageError, StorageRefused, StorageUnavailable
from workers.common.storage.interface import Storage
from workers.common.storage.threads import map_ahead

PREFIX = "copies"
"""It is outside the jobs' folders, which isolated ranks can write to."""
MAX_IMMEDIATE_BYTES = 1 << 30
CONCURRENT_COPIES = 8
MAX_CONCURRENT_COPIES = 64
COPY_WINDOW_BYTES = 8 << 30
"""More files are copied at once while they fit this. A slow store must finish each within the timeout of a request."""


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
    """Make the deferred copies from one job, or to one. After an outage, the next call continues."""
    for key in list_deferred(storage, source=source, target=target):
        if (data := storage.read(key)) is None:
            continue
        record = json.loads(data)
        try:
            copy_files(storage, record["files"], record["concurrency"])
        except (StorageUnavailable, StorageRefused):
            raise
        except StorageError:
            pass  # a file is gone: another process has finished first, or the new job's ranks will report the loss
        storage.delete(key)
