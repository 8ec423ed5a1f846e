"""The steps of `muster restore` and `muster storage reconcile`, and their reports."""

import json
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from pathlib import Path

from service.errors import ServiceError, StorageMismatch, StoreUnavailable, Unsupported
from service.housekeeping.deletion import Deleter
from service.install import lifetime
from service.install.copies import require_independent, shares_database
from service.install.home import check_database, create_home, prepare
from service.install.reconciliation import (
    NameListing,
    StorageComparison,
    catch_up,
    compare_files,
    find_undecryptable,
    list_job_folders,
)
from service.install.secret_files import OIDC_SECRET, ROLE_TOKENS
from service.install.storage_setup import SERVICE_TIMEOUTS, StorageOptions, configure_storage, report_as_unsupported
from service.presence import refuse_launch_home, refuse_second_host
from service.settings import (
    Settings,
    forget_original,
    load_original,
    load_settings,
    read_stored_settings,
    relocate_settings,
)
from service.store.archive import BUCKET, DUMP, SETTINGS, extract_archive
from service.store.engine import disposing, migrate_if_outdated, open_engine
from service.store.job_state.checkpoints import CheckpointStore
from service.store.job_state.cleanup import CleanupStore
from service.store.ownership import OwnershipStore, salvage_ownership
from service.store.recovery.backup import find_leader, hide_password, replace_databases
from service.store.recovery.grants import salvage_grants
from service.store.recovery.references import ReferenceStore
from service.store.recovery.withdrawals import CarryOver, carry_over
from workers.common.errors import StorageError
from workers.common.storage.backends import open_home_storage
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.config import CONFIG_FILE, find_root


@dataclass(frozen=True, slots=True)
class Section:
    """A part of a report."""

    heading: str
    listings: Collection[NameListing] = ()


@dataclass(frozen=True, slots=True)
class RestoreOptions:
    """The options of `muster restore`. A `database` of None keeps that of the home directory."""

    database: str | None = None
    storage: StorageOptions = field(default_factory=StorageOptions)
    undelete: Collection[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


def restore_backup(home: Path, source: Path, options: RestoreOptions, now: datetime) -> list[Section]:
    """Restore a backup into an existing or empty home directory, and return the report. Raises Unsupported."""
    current = _load_current_settings(home)
    create_home(home)
    with tempfile.TemporaryDirectory(prefix="muster-restore-", dir=home) as name:
        staging = Path(name)
        extract_archive(source, staging)
        settings = current or _adopt_settings(staging, home)
        settings = _choose_database(settings, staging, options, is_new_home=current is None)
        check_database(settings)
        with report_as_unsupported():
            require_independent(settings)
        require_stopped(settings)
        if current is None or options.storage != StorageOptions():
            configure_storage(home, _choose_storage(home, staging, options.storage), options.environment)
        with report_as_unsupported():
            adopts = _needs_new_key(current, settings)
        newer = salvage_grants((current or settings).database_url)
        amend = partial(carry_over, newer=newer, undeleted=options.undelete, stored=_list_stored_jobs(home), now=now)
        carried, kept, notes = replace_databases(settings, staging, amend)
    before = "" if kept is None else f"; the previous databases are in {kept}"
    report = [Section(f"restored jobs, events and metrics from {source}{before}"), *map(Section, notes)]
    if current is None:
        report.append(_describe_new_home(settings, carried))
    if current is None or read_stored_settings(home) != settings:
        prepare(settings)
    return [*report, *_describe_withdrawals(carried), *_check_restored(settings, now, adopts)]


def _needs_new_key(current: Settings | None, restored: Settings) -> bool:
    """Return whether a restore replaces the storage's owner, which is consent, but cannot inherit its key."""
    storage = open_home_storage(restored.home, SERVICE_TIMEOUTS)
    found = salvage_ownership((current or restored).database_url, storage, find_root(restored.home))
    if found is None or not found.is_owned:
        return False
    if found.marker is None:
        return not found.tie.is_restored  # repeating a restore is not consent
    has_moved = current is None or current.database != restored.database
    return has_moved or not (restored.database or found.is_same_place)


def _load_current_settings(home: Path) -> Settings | None:
    """Return the settings of a stopped installation, or None in an empty home directory."""
    refuse_launch_home(home)
    if not (home / SETTINGS).exists():
        return None
    settings = load_settings(home)
    if settings.joined:
        raise Unsupported(f"{home} belongs to a node that joined {settings.joined}; set another MUSTER_HOME")
    original = load_original(home)
    if original is not None and shares_database(settings, original):
        return settings  # it cannot have started, and the original may keep running
    with suppress(StoreUnavailable):  # --database may replace a server that is gone
        require_stopped(settings)
    return settings


def require_stopped(settings: Settings) -> None:
    """Raise Unsupported if the service runs on any machine, since it would keep using stale rows."""
    refuse_second_host(settings.home)
    if lifetime.pid_of(settings.home) is not None:
        raise Unsupported("Muster is running; run `muster down` first")
    leader = find_leader(settings.database) if settings.database else None
    has_controller = leader is not None if settings.database else lifetime.is_serving(settings)
    if has_controller:
        where = f" on the host {leader}" if leader else ""
        raise Unsupported(f"a controller is active{where}; stop every `muster serve`, and try again in 30 seconds")


def _adopt_settings(staging: Path, home: Path) -> Settings:
    if not (staging / SETTINGS).exists():
        return Settings(home=home)
    try:
        return relocate_settings(read_stored_settings(staging), home)
    except ValueError as error:
        remedy = "restore it with the release that wrote it, or run `muster up` and `muster down` first"
        raise Unsupported(f"the backup's {SETTINGS} is invalid or from a newer Muster; {remedy}") from error


def _choose_database(settings: Settings, staging: Path, options: RestoreOptions, is_new_home: bool) -> Settings:
    """Apply --database. The backup's own URL is never the default, so a test restore cannot overwrite production."""
    is_postgres = (staging / DUMP).exists()
    default_url = "" if is_new_home else settings.database
    url = default_url if options.database is None else options.database
    if is_postgres and not url:
        origin = f" of {hide_password(settings.database)}" if is_new_home and settings.database else ""
        raise Unsupported(f"this is a PostgreSQL backup{origin}; name the database to overwrite with --database URL")
    return settings.model_copy(update={"database": url})


def _choose_storage(home: Path, staging: Path, given: StorageOptions) -> StorageOptions:
    """Complete --storage with the backup's endpoint. Like the database, the bucket must be named explicitly."""
    if not (staging / BUCKET).exists() or (home / CONFIG_FILE).exists() or given.endpoint is not None:
        return given
    bucket = json.loads((staging / BUCKET).read_bytes())
    if not given.url:
        raise Unsupported(
            f"the backup's files are in {bucket['url']} at {bucket['endpoint'] or 'Amazon S3'}; pass that URL or a "
            "copy's to --storage, with the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    ca = staging / "ca.pem"
    ca.write_text(bucket["ca_certificate"])
    return replace(
        given,
        endpoint=bucket["endpoint"],
        region=given.region or bucket["region"],
        ca=given.ca or (ca if bucket["ca_certificate"] else None),
        virtual_hosted=given.virtual_hosted or bucket["virtual_hosted"],
    )


def _list_stored_jobs(home: Path) -> set[str] | None:
    try:
        return list_job_folders(open_home_storage(home, SERVICE_TIMEOUTS))[0]
    except StorageError:  # the comparison after the restore reports it
        return None


def _describe_new_home(settings: Settings, carried: CarryOver) -> Section:
    """Describe what a backup does not hold. Call this before the tokens are created."""
    home = settings.home
    paths = [f"{value} ({name})" for name, value in settings if isinstance(value, Path) and not value.exists()]
    listings = [
        NameListing(
            "new shared tokens",
            [name for name in ROLE_TOKENS if not (home / name).exists()],
            f"give them to their users, or copy the old *.token files to {home}",
        ),
        NameListing("missing paths", paths, "copy them, or change the setting"),
        NameListing(
            "OIDC client secrets",
            [OIDC_SECRET] if carried.has_oidc and not (home / OIDC_SECRET).exists() else [],
            f"copy the file to {home}, or run `muster oidc set`",
        ),
    ]
    heading = f"The settings in {home / SETTINGS} come from the backup; `muster up` or `muster configure` changes them."
    return Section(heading, [listing for listing in listings if listing.names])


def _describe_withdrawals(carried: CarryOver) -> Iterator[Section]:
    if carried.withdrawn:
        remedies = {"deleted jobs": "to bring one back, restore again with --undelete ID"}
        listings = [NameListing(kind, names, remedies.get(kind, "")) for kind, names in carried.withdrawn.items()]
        yield Section("These changes since the backup remain in effect:", listings)
    if carried.lost:
        listings = [NameListing(f"{kind} of the previous database", names) for kind, names in carried.lost.items()]
        yield Section("Not in the backup:", listings)
    if carried.reverted:
        heading = "These settings differ from the previous database; set them again after you start Muster:"
        yield Section(heading, [NameListing(kind, names) for kind, names in carried.reverted.items()])
    if carried.revivable:
        yield Section(
            f"Warning: {carried.gap}. The following are active again, even if they were withdrawn after the backup:",
            [
                NameListing(kind, names, f"withdraw with `muster {how}`")
                for (kind, how), names in carried.revivable.items()
            ],
        )
    elif carried.unfinished_jobs:
        yield Section(
            "These jobs continue when Muster starts, unless they are paused:",
            [NameListing("unfinished jobs", carried.unfinished_jobs)],
        )


def _check_restored(settings: Settings, now: datetime, adopts: bool) -> Iterator[Section]:
    """Check the secrets and the files. The restore has succeeded, so an error is only a warning."""
    with disposing(open_engine(settings.database_url)) as engine:
        try:
            if undecryptable := [*find_undecryptable(ReferenceStore(engine), settings.home)]:
                yield Section("Warning: the key of the secrets is missing or has changed:", undecryptable)
            if adopts:
                with report_as_unsupported():
                    OwnershipStore(engine, open_home_storage(settings.home), find_root(settings.home)).take_over(now)
            yield from reconcile(settings, now)
        except StorageMismatch as error:
            yield Section(f"Warning: {error}. Until then, Muster does not start here.")
        except ServiceError as error:
            yield Section(f"Warning: {error}. Fix this, and run `muster storage reconcile` before you start Muster.")


def reconcile(
    settings: Settings,
    now: datetime,
    *,
    forgets_missing: bool = False,
    deletes_orphans: bool = False,
    adopts: bool = False,
) -> list[Section]:
    """Bring a stopped installation's rows up to date with its storage, and report the remaining differences."""
    engine = open_engine(settings.database_url)
    bulk = open_engine(settings.metrics_url)
    store = ReferenceStore(engine)
    report: list[Section] = []
    with disposing(engine), disposing(bulk), report_as_unsupported():
        if not adopts:
            require_independent(settings)
        storage = open_home_storage(settings.home)
        ownership = OwnershipStore(engine, storage, find_root(settings.home))
        # A service's databases keep their schema, since a restore is also the first step of a downgrade.
        if settings.is_launched or (adopts and not ownership.has_schema()):
            migrate_if_outdated(engine, "truth")
            migrate_if_outdated(bulk, "bulk")
        _tie_to_storage(ownership, adopts, now)
        if adopts:
            forget_original(settings.home)
        catch_up(store, storage, now)
        found = compare_files(store, storage)
        if forgets_missing and found.missing_checkpoints:
            for job, numbers in found.missing_checkpoints.items():
                store.set_deleted(job, numbers)
            report.append(Section("Marked as deleted:", [replace(found.list_missing()[0], remedy="")]))
            found = replace(found, missing_checkpoints={})
        if deletes_orphans and found.list_orphaned():
            for job in found.orphaned_jobs:
                CleanupStore((engine, bulk)).purge_records(job)
                Deleter(CheckpointStore(engine), storage).delete_job(job)
            report.append(_describe_deletion(found))
            found = replace(found, orphaned_jobs=(), orphaned_inputs=())
        # While files are missing, the operator may still copy a storage that has orphans.
        if deletes_orphans or not (found.list_missing() or found.list_orphaned()):
            store.release_inputs()
    return [*report, *_describe_differences(found, find_root(settings.home))]


def _tie_to_storage(ownership: OwnershipStore, adopts: bool, now: datetime) -> None:
    """Raise StorageMismatch unless the database owns or adopts the storage."""
    found = ownership.examine()
    if found.tie.is_restored and found.is_blank:  # the operator may still copy the storage, with its marker
        return
    if adopts:
        ownership.take_over(now)
    else:
        ownership.tie()


def _describe_deletion(found: StorageComparison) -> Section:
    listings = [
        NameListing("deleted folders", [*map(folder, found.orphaned_jobs)]),
        NameListing("bundles and uploaded data that the service deletes like any unused ones", found.orphaned_inputs),
    ]
    return Section("Orphaned files:", [listing for listing in listings if listing.names])


def _describe_differences(found: StorageComparison, root: str) -> Iterator[Section]:
    if missing := found.list_missing():
        advice = "After copying files, run `muster storage reconcile` before you start Muster"
        yield Section(f"Warning: {root} lacks files that the database refers to. {advice}:", missing)
    if orphaned := found.list_orphaned():
        yield Section(f"Warning: {root} has files that the database does not refer to:", orphaned)
    if not (missing or orphaned):
        yield Section(f"The database and the files in {root} agree.")
