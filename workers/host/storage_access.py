"""A host's use of the storage: opening it, passing that access to its ranks, and installing the job's uploads."""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path

from workers.common.storage.config import (
    CONFIG_VARIABLE,
    INSTANCE_VARIABLES,
    NODE_PROXIES_VARIABLE,
    is_s3,
    load_config,
    read_proxies,
)
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import locate_client, open_job_storage
from workers.common.wire.progress import MIN_INTERVAL_SECONDS, Progress
from workers.common.wire.protocol import Work
from workers.common.wire.reports import RankReport
from workers.data.cache import FOLDER_VARIABLE, Cache
from workers.data.files.uploaded import install_data

OUTAGE_TIMEOUT_SECONDS = 180.0
"""How long a host waits for an object store. It then fails, because its node may be the cause."""


def open_host_storage(root: str) -> Storage:
    """Open a job's storage."""
    return open_job_storage(root, OUTAGE_TIMEOUT_SECONDS)


def export_access(root: str) -> dict[str, str]:
    """Return the environment variables that a rank needs to open the storage or its own bucket. They have no keys."""
    path = os.environ.get(CONFIG_VARIABLE)
    if not is_s3(root) or not path:
        return locate_client()
    config = load_config(Path(path))
    names = INSTANCE_VARIABLES if config is not None and config.instance_credentials else ()
    identity = {name: os.environ[name] for name in names if name in os.environ}
    proxies = {} if config is None else read_proxies(config, os.environ)
    return {CONFIG_VARIABLE: path, NODE_PROXIES_VARIABLE: json.dumps(proxies)} | identity | locate_client()


def locate_cache(scratch: Path) -> Path:
    """Return the folder of this node's data cache."""
    return Path(os.environ.get(FOLDER_VARIABLE) or scratch / "data-cache").absolute()


def install_uploads(work: Work, code: Path, scratch: Path, report: Callable[[RankReport], None]) -> None:
    """Add the job's uploads to its code folder, and report the progress on behalf of the future rank."""
    began = time.monotonic()
    reported_at = began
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
