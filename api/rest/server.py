"""API server entry point. It needs only the database and storage, so it stays available while Ray is down."""

import os
import secrets
import signal
import ssl
from typing import Any

import structlog
import uvicorn
from fastapi.routing import iter_route_contexts

from api.rest.app import create_app
from api.rest.auth import AuthConfig, Role
from api.rest.tls import CertificateReloader, check_validity
from service.backend import Backend
from service.clock import utc_now
from service.housekeeping.tasks import start_housekeeping
from service.install.ownership import tie_at_startup, watch_ownership
from service.install.storage_setup import SERVICE_TIMEOUTS, verify_at_startup
from service.settings import Settings, read_token
from service.store.engine import open_databases
from workers.common.collector import freeze_imports
from workers.common.errors import StorageRefused
from workers.common.storage.backends import open_home_storage
from workers.common.wire.hub_access import read_hub_access

ID_LETTERS = "abcdefghjkmnpqrstuvwxyz23456789"
SERVER_OPTIONS: dict[str, Any] = {
    "log_level": "warning",
    "access_log": False,
    "timeout_graceful_shutdown": 2,
    # Clients must drop an idle connection first, or a request can meet its closing and be reset. The SDK reuses one
    # for 5 seconds, which is also uvicorn's default, and load balancers commonly do so for 60.
    "timeout_keep_alive": 75,
}

log = structlog.get_logger()


def new_job_id() -> str:
    """Return a random 10-character id without look-alike characters."""
    return "".join(secrets.choice(ID_LETTERS) for _ in range(10))


def open_tls(settings: Settings) -> ssl.SSLContext | None:
    """Return the API's TLS context, or None for plain HTTP. Raises OSError or ValueError."""
    if settings.tls_cert is None:
        return None
    context = CertificateReloader(settings.tls_cert, settings.tls_key or settings.tls_cert).context
    try:
        check_validity(settings.tls_cert, utc_now())
    except ValueError as error:  # local commands still work, and a renewal takes effect at once
        log.warning("clients will reject the TLS certificate", why=str(error))
    return context


def run_api(settings: Settings) -> int:
    """Serve requests until the process is terminated."""
    try:
        verify_at_startup(settings.home)
    except StorageRefused as error:
        log.error("the storage cannot be used", why=str(error))
        return 1
    try:
        tls = open_tls(settings)
    except (OSError, ValueError) as error:
        log.error("the TLS certificate cannot be used", why=str(error))
        return 1
    engines = open_databases(settings.database_url, settings.metrics_url, "api")
    if not tie_at_startup(engines, settings.home):
        return 1
    backend = Backend.open(
        engines,
        settings.home,
        settings.scratch if settings.is_one_machine else None,
        storage=open_home_storage(settings.home, SERVICE_TIMEOUTS),
        now=utc_now,
        new_id=new_job_id,
        has_mlflow=bool(settings.mlflow),
        hub=read_hub_access(os.environ),
        is_one_machine=settings.is_one_machine,
        isolation=settings.node_isolation,
    )
    tokens = {role: read_token(settings.home, role.value) for role in Role}
    # A large body triggers full garbage collections, which hold the GIL. Freezing excludes the startup objects.
    with freeze_imports():
        app = create_app(backend, AuthConfig(tokens, settings.hosts, utc_now, settings.public_url, settings.names))
        list(iter_route_contexts(app.routes))  # FastAPI would prepare the routes on first use, on the event loop
    start_housekeeping(backend)
    watch_ownership(engines, settings.home, lambda: os.kill(os.getpid(), signal.SIGTERM))
    uvicorn.run(
        app,
        host=settings.listen,
        port=settings.api_port,
        ssl_context_factory=None if tls is None else lambda *_: tls,
        **SERVER_OPTIONS,
    )
    return 0
