"""A host's preparation of job data: the location of the node's cache, and installation of uploads."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from workers.common.wire.progress import MIN_INTERVAL_SECONDS, Progress
from workers.common.wire.protocol import Work
from workers.common.wire.reports import RankReport
from workers.data.cache import FOLDER_VARIABLE, Cache
from workers.data.uploaded import install_data
from workers.host.storage_access import open_host_storage


def locate_cache(scratch: Path) -> Path:
    """Return the folder of this node's data cache."""
    return Path(os.environ.get(FOLDER_VARIABLE) or scratch / "data-cache").absolute()


def install_uploads(work: Work, code: Path, scratch: Path, report: Callable[[RankReport], None]) -> None:
    """Add the job's uploads to its code folder, and report the progress on behalf of the future rank."""
    began = reported_at = time.monotonic()
    copied = 0

    def advance(count: int) -> None:
        nonlocal copied, reported_at
        copied += count
        if (now := time.monotonic()) - reported_at >= MIN_INTERVAL_SECONDS:
            reported_at = now
            report(RankReport(state="installing", progress=Progress("copying", copied), progress_seconds=now - began))

    if work.data:
        storage = open_host_storage(work.storage)
        # A script may modify its files. With an object store, its ranks copy the code folder.
        cache = None if work.script and not storage.is_remote else Cache(locate_cache(scratch))
        install_data(storage, work.data, code, cache, advance)
