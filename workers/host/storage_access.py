"""A host's access to the storage, and the variables with which it passes that access to its ranks."""

import json
import os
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

OUTAGE_TIMEOUT_SECONDS = 180.0
"""How long a host waits for an object store. It then fails, because its node may be the cause."""


def open_host_storage(root: str) -> Storage:
    """Open a job's storage."""
    return open_job_storage(root, OUTAGE_TIMEOUT_SECONDS)


def export_access(root: str) -> dict[str, str]:
    """Return the environment variables that a rank needs to open the storage. They contain no keys."""
    if not is_s3(root) or not (path := os.environ.get(CONFIG_VARIABLE)):
        return {}
    config = load_config(Path(path))
    names = INSTANCE_VARIABLES if config is not None and config.instance_credentials else ()
    identity = {name: os.environ[name] for name in names if name in os.environ}
    proxies = {} if config is None else read_proxies(config, os.environ)
    return {CONFIG_VARIABLE: path, NODE_PROXIES_VARIABLE: json.dumps(proxies)} | identity | locate_client()
