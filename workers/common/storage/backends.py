"""Selection of the storage back end from a root: a folder path, an s3:// URL or a gateway."""

import os
import sys
from functools import lru_cache
from pathlib import Path

from workers.common.errors import StorageRefused
from workers.common.messages.reason import Reason
from workers.common.storage.config import (
    CONFIG_FILE,
    CONFIG_VARIABLE,
    S3Config,
    Timeouts,
    find_root,
    is_s3,
    load_config,
)
from workers.common.storage.folder import FolderStorage
from workers.common.storage.gateway import REMOTE, GatewayStorage, is_gateway
from workers.common.storage.interface import Storage

DEFAULT_TIMEOUTS = Timeouts()


def open_storage(root: str, config: S3Config | Path | None = None, timeouts: Timeouts = DEFAULT_TIMEOUTS) -> Storage:
    """Return the storage at `root`, without sending a request.

    An s3:// URL needs its configuration, or the file that holds it: by default the one that CONFIG_VARIABLE names.
    The storage then also uses the keys that are later saved in that file.
    """
    if is_gateway(root):
        return GatewayStorage(root)
    if not is_s3(root):
        return FolderStorage(Path(root))
    if config is None and os.environ.get(CONFIG_VARIABLE):
        config = Path(os.environ[CONFIG_VARIABLE])
    path = config if isinstance(config, Path) else None
    if isinstance(config, Path):
        config = load_config(config)
    if config is None or config.url != root:
        raise StorageRefused(Reason.of("s3_not_configured", url=root))
    return _open_bucket(config, timeouts, path)


def is_remote(root: str) -> bool:
    """Return `is_remote` of the storage at `root`, without opening it."""
    return is_s3(root) or root.startswith(REMOTE)


def open_home_storage(home: Path, timeouts: Timeouts = DEFAULT_TIMEOUTS) -> Storage:
    """Return the storage of the installation in a home directory."""
    return open_storage(find_root(home), home / CONFIG_FILE, timeouts)


@lru_cache(maxsize=8)  # bounded, because each key rotation adds an entry
def _open_bucket(config: S3Config, timeouts: Timeouts, path: Path | None) -> Storage:
    """Return one storage per process, so that its connections are reused."""
    try:
        from .s3 import S3Storage
    except ImportError as error:
        raise StorageRefused(Reason.of("s3_no_client", url=config.url, python=sys.executable)) from error
    return S3Storage(config, timeouts, path)
