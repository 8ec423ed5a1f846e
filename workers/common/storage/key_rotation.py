"""Key rotation without a restart: a process rereads its keys whenever the configuration file has changed."""

import logging
import threading
from dataclasses import replace
from pathlib import Path

from workers.common.errors import StorageRefused
from workers.common.storage.config import KEY_VARIABLES, S3Config, load_config

log = logging.getLogger(__name__)


class WatchedConfig:
    """A configuration whose credentials follow the file at `path`, if there is one. It is thread-safe."""

    def __init__(self, config: S3Config, path: Path | None) -> None:
        self._config, self._path = config, path
        self._version: tuple[int, ...] = ()
        self._lock = threading.Lock()

    def read(self) -> S3Config:
        """Return the configuration with the latest credentials. An unreadable file leaves them as they are."""
        if self._path is None:
            return self._config
        with self._lock:
            if (version := _read_version(self._path)) != self._version:
                self._version = version
                try:
                    self._config = adopt_credentials(self._config, load_config(self._path))
                except StorageRefused as error:
                    log.warning("the previous storage keys stay in use: %s", error)
            return self._config


def adopt_credentials(current: S3Config, saved: S3Config | None) -> S3Config:
    """Return `current` with the saved credentials, unless they belong to another store."""
    if saved is None or (saved.url, saved.endpoint) != (current.url, current.endpoint):
        return current
    return replace(current, **{name: getattr(saved, name) for name in (*KEY_VARIABLES, "instance_credentials")})


def _read_version(path: Path) -> tuple[int, ...]:
    """Return a value that changes with the file's content, its permissions and its existence."""
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_ino, status.st_ctime_ns, status.st_size
