"""The checks, at startup and afterwards, that the storage belongs to the database. See service/store/ownership.py."""

import threading
import time
from collections.abc import Callable
from pathlib import Path

import structlog

from service.errors import StorageMismatch, StoreUnavailable, StoreUnwritable
from service.install.copies import require_independent
from service.install.storage_setup import SERVICE_TIMEOUTS
from service.settings import load_settings, record_move
from service.store.engine import RETRY_SECONDS, Engines, wait_for_database
from service.store.ownership import OwnershipStore
from service.store.reserve import REQUESTS_SHARE, spend_reserve
from workers.common.errors import DiskUnwritable, StorageError, StorageUnavailable
from workers.common.storage.backends import open_home_storage
from workers.common.storage.config import find_root

WATCH_SECONDS = 3.0

log = structlog.get_logger()


def tie_at_startup(engines: Engines, home: Path) -> bool:
    """Tie the storage to the database, and return whether a component may start. A refusal is logged.

    During an outage of the storage, only a database that was tied to it before starts. Any other waits.
    """
    root = find_root(home)
    ownership = OwnershipStore(engines[0], open_home_storage(home, SERVICE_TIMEOUTS), root)
    while True:
        try:
            _check_home(home)
            wait_for_database(lambda: _tie_if_writable(ownership))
        except StorageUnavailable as error:
            if wait_for_database(ownership.load).storage != root:
                log.warning("waiting for the storage, to check that it belongs to the database", why=str(error))
                time.sleep(RETRY_SECONDS)
                continue
        except (StorageMismatch, StorageError) as error:
            log.error("the storage cannot be used", why=str(error))
            return False
        return True


def watch_ownership(engines: Engines, home: Path, stop: Callable[[], None]) -> None:
    """Call `stop` from a background thread once another database has taken over the storage."""
    ownership = OwnershipStore(engines[0], open_home_storage(home, SERVICE_TIMEOUTS), find_root(home))

    def watch() -> None:
        successor = wait_for_successor(ownership)
        log.error("the storage cannot be used", why=f"{successor} has taken over the storage")
        stop()

    threading.Thread(target=watch, name="ownership", daemon=True).start()


def wait_for_successor(ownership: OwnershipStore) -> str:
    """Return the new owner once two consecutive checks name it: a new key reaches the marker before the row."""
    previous = ""
    while True:
        time.sleep(WATCH_SECONDS)
        try:
            successor = ownership.find_successor()
        except (StorageError, StoreUnavailable, OSError):  # an outage proves nothing, and the component reports it
            continue
        if successor and successor == previous:
            return successor
        previous = successor


def _check_home(home: Path) -> None:
    if (home / "settings.json").exists():
        require_independent(load_settings(home))
    try:
        record_move(home)
    except OSError as error:
        log.warning("the new path of the home directory will be saved at the next start", why=str(error))


def _tie_if_writable(ownership: OwnershipStore) -> None:
    """Tie a storage. On a full or read-only disk, the check suffices, so that jobs can still be read and deleted."""
    try:
        spend_reserve(ownership.tie, REQUESTS_SHARE)
    except (DiskUnwritable, StoreUnwritable) as error:
        ownership.check()
        log.warning("the storage will be tied to the database at the next start", why=str(error))
