"""A change of `--database`: migration from SQLite to PostgreSQL, or a check that the new database owns the storage.

A migration copies and verifies in one transaction, gives the storage to the copy, and lets the caller switch the
settings. The copy has a new key, so exactly one of the two databases can start at any time. Until its first start, it
also records its source, which the next attempt may then copy again.
"""

from contextlib import suppress

from service.errors import StorageMismatch, StoreUnavailable, Unsupported
from service.install import lifetime
from service.install.copies import require_independent
from service.install.storage_setup import SERVICE_TIMEOUTS, report_as_unsupported
from service.presence import refuse_second_host
from service.settings import Settings
from service.store.archive import MAIN
from service.store.engine import disposing, open_engine
from service.store.ownership import OwnershipStore, read_marker
from service.store.recovery.moving import move_database, upgrade_sources
from service.store.recovery.transfer import Progress
from workers.common.errors import StorageUnavailable
from workers.common.storage.backends import open_home_storage
from workers.common.storage.config import find_root

REMEDIES = (
    "Correct --database. To change the database, run `muster backup` and `muster restore ARCHIVE --database URL`; "
    "to start a new installation, use another MUSTER_HOME and storage"
)


def prepare_switch(stored: Settings, wanted: Settings, progress: Progress) -> list[str]:
    """Make it safe to save the wanted settings, and return a report. Raises ServiceError."""
    has_source = not stored.database and (stored.home / MAIN).exists()
    with report_as_unsupported():
        require_independent(wanted)
        if has_source:
            return _migrate(stored, wanted, progress)
        with suppress(StoreUnavailable, StorageUnavailable):  # each component checks again when it starts
            _check_target(wanted)
    return []


def _check_target(wanted: Settings) -> None:
    storage = open_home_storage(wanted.home, SERVICE_TIMEOUTS)
    if read_marker(storage) is None and not storage.list("bundles"):
        return
    is_missing = not wanted.database and not (wanted.home / MAIN).exists()  # opening it would create it
    with disposing(open_engine("sqlite://" if is_missing else wanted.database_url)) as engine:
        OwnershipStore(engine, storage, find_root(wanted.home)).check(REMEDIES)


def _migrate(stored: Settings, wanted: Settings, progress: Progress) -> list[str]:
    refuse_second_host(stored.home)
    if lifetime.pid_of(stored.home) is not None:
        raise Unsupported("cannot migrate from SQLite while Muster is running; run `muster down` first")
    root = find_root(stored.home)
    storage = open_home_storage(stored.home, SERVICE_TIMEOUTS)
    with disposing(open_engine(wanted.database)) as target:
        upgrade_sources(stored.home)
        try:
            with disposing(open_engine(stored.database_url)) as source:
                key = OwnershipStore(source, storage, root).tie().key
        except StorageMismatch:
            # An earlier attempt ended just before the switch, or this home directory joins an existing installation.
            if not OwnershipStore(target, storage, root).examine().is_owned:
                raise
            return [f"the PostgreSQL database already owns {root}; the SQLite files in {stored.home} are not used"]
        notes = move_database(stored.home, key, target, storage, progress)
    done = "migrated and verified every row from SQLite to PostgreSQL"
    return [*notes, f"{done}; muster.db and metrics.db in {stored.home} are no longer used, and can be deleted"]
