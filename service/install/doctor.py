"""Installation diagnostics for `muster doctor`. Each check reports its result and a remedy."""

import contextlib
import os
import secrets
import socket
import stat
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import psutil

from service.cluster.inspection import check_clock, check_nodes
from service.errors import ClusterUnavailable, ServiceError
from service.install.database_check import check_server
from service.install.isolation import check_isolation, describe_isolation, list_isolation_warnings
from service.install.ray_tls import find_tls_mismatch
from service.install.reconciliation import compare_files, find_undecryptable
from service.install.secret_files import RAY_TOKEN, ROLE_TOKENS, is_mounted
from service.install.storage_setup import SERVICE_TIMEOUTS
from service.presence import advise_start, is_launched_here
from service.settings import Settings
from service.store.access.identity import IdentityStore, describe_open_oidc, describe_unlimited_oidc
from service.store.engine import open_engine, reading
from service.store.job_state.queries import Queries
from service.store.lease import clock
from service.store.recovery.references import ReferenceStore
from service.store.resources.teams import TeamStore
from workers.common.errors import StorageError, UnfitNode
from workers.common.storage.backends import open_home_storage
from workers.common.storage.config import CONFIG_FILE, find_root
from workers.common.storage.disks import measure_disk, probe_disk
from workers.common.wire.findings import Finding, write_finding
from workers.kernels.library import load_library, select_target
from workers.tools.npu_setup import list_npu_warnings

MIN_FREE_DISK_BYTES = 5 << 30
MAX_HEARTBEAT_AGE_SECONDS = 10.0
MAX_COMPARISON_SECONDS = 20.0


def run_doctor(settings: Settings) -> int:
    """Print the findings as JSON Lines."""
    for finding in examine(settings):
        write_finding(*finding)
    return 0


def examine(settings: Settings) -> Iterator[Finding]:
    """Yield the findings, the most fundamental first."""
    yield "versions", True, ", ".join(f"{name} {version(name)}" for name in ("ray", "mindspore", "numpy"))
    yield _check_kernels()
    yield _check_tokens(settings)
    yield from _check_disks(settings)
    yield from _check_isolation(settings)
    yield from (("npus", None, f"warning: {text}") for text in list_npu_warnings(os.environ))
    if settings.joined:  # the other checks need the control plane's settings
        yield from _check_joined_node(settings)
        return
    if settings.is_launched and not is_launched_here(settings.home):
        yield "service", None, advise_start(settings.home)
        return
    database = list(_check_database(settings))
    yield from database
    name, is_listening, text = _check_port(settings.home, "ray", *settings.ray_endpoint)
    yield name, is_listening, text
    if settings.is_one_machine:
        yield _check_port(settings.home, "api", settings.near, settings.api_port)
    yield from _check_storage(settings, sees_nodes=bool(is_listening))
    if all(passed for name, passed, _ in database if name == "database"):
        yield from _check_contents(settings)


def _check_kernels() -> Finding:
    try:
        load_library()
    except UnfitNode as error:
        return "kernels", False, str(error)
    return "kernels", True, f"loaded the CPU kernel library for {select_target()}"


def _check_joined_node(settings: Settings) -> Iterator[Finding]:
    """Check that the node's stored configuration, which may be outdated, still fits the head and the bucket."""
    why = find_tls_mismatch(settings)
    yield ("ray", False, why) if why else _check_port(settings.home, "ray", *settings.ray_endpoint)
    if (settings.home / CONFIG_FILE).exists():
        yield from _check_storage(settings, sees_nodes=False)


def _check_disks(settings: Settings) -> Iterator[Finding]:
    """Check the home directory's disk, and report the other folders' disks if they have a problem."""
    free = measure_disk(settings.home)[1]
    problem = probe_disk(settings.home)
    yield "disk", free >= MIN_FREE_DISK_BYTES and not problem, problem or f"{free >> 30} GiB free in {settings.home}"
    other_folders = () if problem else (settings.storage, settings.scratch, settings.ray_folder)
    for folder in other_folders:
        if other := probe_disk(folder):
            yield "disk", False, other


def _check_tokens(settings: Settings) -> Finding:
    names = (RAY_TOKEN,) if settings.joined else (*ROLE_TOKENS, RAY_TOKEN)
    paths = [settings.home / name for name in names if not is_mounted(settings.home / name)]
    if not paths:
        return "tokens", True, f"mounted from {(settings.home / RAY_TOKEN).readlink().parent}"
    missing = [path.name for path in paths if not path.exists()]
    if missing:
        return "tokens", False, f"{', '.join(missing)} missing; run `muster up` to create them"
    if exposed := [path.name for path in paths if stat.S_IMODE(path.stat().st_mode) & 0o077]:
        return "tokens", False, f"{', '.join(exposed)} accessible to other users; run chmod 600"
    return "tokens", True, "accessible only to the owner"


def _check_isolation(settings: Settings) -> Iterator[Finding]:
    if (node := settings.node_isolation) is None:
        return
    try:
        check_isolation(settings, runs_ranks=False)
        yield "isolation", True, describe_isolation(node)
    except ServiceError as error:
        yield "isolation", False, str(error)
    yield from (("isolation", None, f"warning: {text}") for text in list_isolation_warnings(settings))


def _check_port(home: Path, name: str, host: str, port: int | str) -> Finding:
    try:
        socket.create_connection((host, port), timeout=3).close()
    except OSError as error:
        return name, False, f"cannot connect to {host}:{port} ({error}); {advise_start(home)}"
    return name, True, f"listening on {host}:{port}"


def _check_storage(settings: Settings, *, sees_nodes: bool) -> Iterator[Finding]:
    """Write a test object to storage, and read it from every node."""
    root = find_root(settings.home)
    key = f"doctor/{secrets.token_hex(8)}"
    nonce = secrets.token_bytes(8)
    storage = open_home_storage(settings.home, SERVICE_TIMEOUTS)
    try:
        storage.put(key, nonce)
        is_intact = storage.read(key) == nonce
        yield "storage", is_intact, f"write and read test in {root}"
        if sees_nodes and not any(process.name() == "raylet" for process in psutil.process_iter()):
            text = "Ray is not running on this machine; run `muster doctor` on a machine that serves `ray` or `node`"
            yield "nodes", False, text
        elif sees_nodes:
            yield from check_nodes(settings.ray_address, root, key, nonce)
    except StorageError as error:
        yield "storage", False, str(error)
    except ClusterUnavailable as error:
        yield "nodes", False, str(error)
    finally:
        with contextlib.suppress(StorageError):  # reported above
            storage.delete(key)


def _check_contents(settings: Settings) -> Iterator[Finding]:
    """Check the OIDC configuration, that the secrets can be decrypted, and that the rows and the files agree."""
    engine = open_engine(settings.database_url)
    try:
        oidc = IdentityStore(engine).load_oidc()
        for warning in filter(None, (describe_open_oidc(oidc), describe_unlimited_oidc(oidc))):
            yield "oidc", None, f"warning: {warning}"
        if settings.isolation is None and (count := len(TeamStore(engine).load_config().teams)) > 1:
            text = "any job can read all teams' data and the operator's token; restart with `--isolation teams`"
            yield "isolation", None, f"warning: {count} teams share one OS user, so {text}"
        if settings.isolation:
            unknown = {*settings.isolation.accounts} - {*TeamStore(engine).load_config().teams}
            if unknown:
                yield "isolation", None, f"warning: --team-account names no existing team: {', '.join(sorted(unknown))}"
        yield from _check_secrets(ReferenceStore(engine), settings)
        yield from _check_files(ReferenceStore(engine), settings)
    except ServiceError as error:
        yield "database", False, str(error)
    finally:
        engine.dispose()


def _check_secrets(store: ReferenceStore, settings: Settings) -> Iterator[Finding]:
    try:
        problems = [listing.render() for listing in find_undecryptable(store, settings.home)]
    except ServiceError as error:
        problems = [str(error)]
    yield from _report("secrets", problems, "all secrets and webhooks can be decrypted")


def _check_files(store: ReferenceStore, settings: Settings) -> Iterator[Finding]:
    try:
        storage = open_home_storage(settings.home, SERVICE_TIMEOUTS)
        store.check_ownership(storage, find_root(settings.home))
        found = compare_files(store, storage, MAX_COMPARISON_SECONDS)
    except (ServiceError, StorageError) as error:
        yield "files", False, str(error)
        return
    problems = [listing.render() for listing in (*found.list_missing(), *found.list_orphaned())]
    if found.is_complete or problems:
        yield from _report(
            "files", problems, f"the database and the storage agree on {len(found.references.jobs)} jobs"
        )
    if not found.is_complete:
        text = f"stopped after {MAX_COMPARISON_SECONDS:g} s, newest jobs first; `muster storage reconcile` checks all"
        yield "files", None, text
    if found.references.is_held:
        yield "cleanup", None, "unused bundles and data are kept since a restore; run `muster storage reconcile`"


def _report(name: str, problems: Sequence[str], otherwise: str) -> list[Finding]:
    return [(name, False, text) for text in problems] or [(name, True, otherwise)]


def _check_database(settings: Settings) -> Iterator[Finding]:
    try:
        warning = check_server(settings.database, allows_outage=False)
    except ServiceError as error:
        yield "database", False, str(error)
        return
    if warning:
        yield "database", False, warning
    engine = open_engine(settings.database_url)
    try:
        with reading(engine) as connection:
            connection.exec_driver_sql("SELECT 1")
            skew_seconds = 0.0
            if engine.dialect.name == "postgresql":
                skew_seconds = (clock(connection) - datetime.now(UTC)).total_seconds()
        if not warning:
            yield "database", True, engine.url.render_as_string()
        yield from check_clock("database", skew_seconds)
        heartbeat = Queries(engine, engine).heartbeat()
        age = None if heartbeat is None else (datetime.now(UTC) - heartbeat).total_seconds()
        text = "no heartbeat yet" if age is None else f"last heartbeat {age:.0f} s ago"
        yield "controller", age is not None and age < MAX_HEARTBEAT_AGE_SECONDS, text
    except ServiceError as error:
        yield "database", False, str(error)
    finally:
        engine.dispose()
