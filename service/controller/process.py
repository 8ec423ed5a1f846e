"""The controller's main loop: connect to Ray, acquire the lease, and reconcile until leadership is lost."""

import os
import secrets
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar

import structlog

from service.autoscaling.config import load_provider_config
from service.clock import utc_now
from service.cluster.port import Cluster
from service.cluster.ray_cluster import RayCluster, connect
from service.controller.lost_commits import end_host
from service.controller.reconciler import Reconciler
from service.controller.stores import Stores
from service.errors import ClusterUnavailable, LeaseLost, StoreUnavailable
from service.install.lifetime import wait_until
from service.install.ownership import tie_at_startup, watch_ownership
from service.install.storage_setup import verify_at_startup
from service.settings import Settings
from service.store.engine import migrate_databases, open_engines, wait_for_database
from service.store.lease import ClockLease, FileLease, new_term
from service.store.stalled_sessions import watch_stalled_sessions
from workers.common.errors import StorageRefused
from workers.common.storage.backends import open_home_storage
from workers.common.storage.config import find_root
from workers.common.storage.threads import DaemonExecutor

Result = TypeVar("Result")
REQUEST_POLL_INTERVAL = timedelta(seconds=0.1)
"""Polling interval for the API's database writes. All other updates wake the loop immediately."""
LEASE_POLL_SECONDS = 0.5
MAX_TERMINATION_SECONDS = 60.0

log = structlog.get_logger()


class BackgroundExecutor(DaemonExecutor):
    """Runs tasks one at a time in daemon threads, so that they never delay a controller failover."""

    def __init__(self) -> None:
        self._one = threading.Lock()

    def submit(self, act: Callable[..., Result], /, *args: Any, **options: Any) -> Future[Result]:
        """Start a daemon thread that runs the task once no other task is running."""

        def run() -> Result:
            with self._one:
                return act(*args, **options)

        return super().submit(run)


def run_controller(settings: Settings) -> int:
    """Run as the leader until another controller takes over. Return the exit code."""
    try:
        verify_at_startup(settings.home)
    except StorageRefused as error:
        log.error("the storage cannot be used", why=str(error))
        return 1
    path = settings.autoscaler
    provider = None if path is None else load_provider_config(path, must_launch=False).describe()
    engines = open_engines(settings.database_url, settings.metrics_url, "controller")
    watch_stalled_sessions(engines[0])  # first, because a vanished process may hold the lock of the migrations
    engine, bulk = migrate_databases(engines)
    if not tie_at_startup((engine, bulk), settings.home):
        return 1
    # Connect before taking the lease, so that a controller waiting for Ray does not block another one.
    connect(settings.ray_address)
    holder = f"{socket.gethostname()}:{os.getpid()}"
    is_local = engine.dialect.name == "sqlite"
    lease = FileLease(settings.database_folder / "controller.lock") if is_local else ClockLease(engine, holder)
    is_storage_lost = threading.Event()
    watch_ownership((engine, bulk), settings.home, is_storage_lost.set)
    log.info("ready to lead")

    def start_term() -> int:
        while not lease.is_held():
            time.sleep(LEASE_POLL_SECONDS)
        return new_term(engine, holder, utc_now())

    term = wait_for_database(start_term)
    log.info("leading", term=term)
    cluster = RayCluster(settings.scratch)
    storage = open_home_storage(settings.home)
    stores = Stores.of((engine, bulk), term, storage, find_root(settings.home), settings.home)
    reconciler = Reconciler(
        stores,
        cluster,
        utc_now,
        lambda: secrets.token_hex(32),
        BackgroundExecutor(),
        provider,
        is_isolated=settings.isolation is not None,
    )
    return _lead(settings, reconciler, cluster, lease, is_storage_lost)


def _lead(
    settings: Settings,
    reconciler: Reconciler,
    cluster: RayCluster,
    lease: FileLease | ClockLease,
    is_storage_lost: threading.Event,
) -> int:
    """Reconcile until the lease or the storage is lost, or all jobs have saved for a shutdown."""
    reconciler.restart_timeouts()
    woken: frozenset[str] = frozenset()
    while not is_storage_lost.is_set():
        with suppress(OSError):  # the supervisor expects no heartbeat while the disk refuses it
            settings.beat.touch()
        try:
            if not lease.is_held():
                raise LeaseLost("another controller took the lease")
            is_stopping = signal.SIGTERM in signal.sigpending()  # only a supervisor that saves the jobs blocks it
            if is_stopping:
                reconciler.drain_all_nodes()
            reconciler.run_once(woken)
            if is_stopping and not reconciler.has_ranks:
                return 0
        except ClusterUnavailable as error:
            log.warning("waiting for Ray", why=str(error))
            time.sleep(1.0)
        except StoreUnavailable as error:
            log.warning("waiting for the database", why=str(error))
            time.sleep(1.0)
        except LeaseLost as error:
            log.warning("deposed", why=str(error))
            return 3
        woken = cluster.wait(reconciler.pause(REQUEST_POLL_INTERVAL))
    _stop_ranks(cluster)
    return 1


def _stop_ranks(cluster: Cluster) -> None:
    """Terminate all ranks, which would keep saving checkpoints without a controller."""
    if not wait_until(lambda: _end_all_hosts(cluster), MAX_TERMINATION_SECONDS):
        log.error("some ranks may still write to the storage; stop their nodes")


def _end_all_hosts(cluster: Cluster) -> bool:
    """Begin to terminate each host. Return whether none is left."""
    try:
        names = cluster.names()
    except ClusterUnavailable:
        return False
    for name in names:
        end_host(cluster, name)
    return not names
