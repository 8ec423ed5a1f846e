"""Comparison of a copied home directory with its original, so that the copy uses nothing that the original uses."""

import socket
from contextlib import suppress
from pathlib import Path

from service.errors import StorageMismatch, StoreUnavailable, Unsupported
from service.install.lifetime import wait_until
from service.settings import Settings, is_same_file, load_original
from workers.common.storage.config import CONFIG_FILE, load_config

ADOPTION = "To replace the original instead, stop it, and run `muster storage reconcile --adopt` in the copy"


def require_independent(settings: Settings, *, runs_ray: bool = False) -> None:
    """Raise StorageMismatch if a copied home directory would change its original with these settings."""
    original = load_original(settings.home)
    if original is None or settings.joined:
        return
    shared = {
        "database (restore a backup with another --database)": shares_database(settings, original),
        "storage (give the copy its own copy of the files)": _shares_storage(settings.home, original.home),
        # The database names the cluster at the provider, so each autoscaler would terminate the other's instances.
        "autoscaled instances (pass --autoscaler off)": runs_ray and settings.autoscaler and original.autoscaler,
        "Ray head (configure another --ray)": runs_ray and settings.ray_address == original.ray_address != "",
    }
    if names := " and ".join(name for name, is_shared in shared.items() if is_shared):
        raise StorageMismatch(f"{settings.home} is a copy of {original.home}, and would use its {names}. {ADOPTION}")


def refuse_second_service(settings: Settings) -> None:
    """Raise Unsupported if a controller on another host leads the PostgreSQL database that `muster up` would use."""
    if not settings.database:
        return
    from service.store.lease import LEASE_DURATION
    from service.store.recovery.backup import find_leader  # deferred, because every CLI command imports this module

    def is_free() -> bool:
        return find_leader(settings.database) in (None, socket.gethostname())

    with suppress(StoreUnavailable):  # the service waits for its database
        if not wait_until(is_free, LEASE_DURATION.total_seconds() + 1):  # the lease of a stopped controller expires
            host = find_leader(settings.database)
            raise Unsupported(f"Muster is running with this database on the host {host}; stop it there first")


def shares_database(copy: Settings, original: Settings) -> bool:
    """Return whether two home directories have the same PostgreSQL URL, or links to the same SQLite file."""
    if copy.database:
        return copy.database == original.database
    return is_same_file(copy.home / "muster.db", original.home / "muster.db")


def _shares_storage(copy: Path, original: Path) -> bool:
    return _locate_storage(copy) == _locate_storage(original)


def _locate_storage(home: Path) -> Path | tuple[str, str]:
    bucket = load_config(home / CONFIG_FILE)
    return (home / "storage").resolve() if bucket is None else (bucket.endpoint, bucket.url)
