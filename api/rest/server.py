"""API server entry point. It needs only the database and storage, so it stays available while Ray is down."""

import os
import secrets
import threading
import time

import structlog
import uvicorn

from api.rest.app import create_app
from api.rest.auth import AuthConfig, Role
from api.rest.backend import Backend
from service.clock import utc_now
from service.settings import Settings, read_token
from service.store.cordons import CordonStore
from service.store.drills import DrillStore
from service.store.engine import open_databases
from service.store.profiles import ProfileStore
from service.store.queries import Queries
from service.store.requests import RequestStore
from workers.pretrained.hub_access import read_hub_access
from workers.storage.folder import open_storage
from workers.storage.uploads import UploadStore

SWEEP_SECONDS = 3600
ID_LETTERS = "abcdefghjkmnpqrstuvwxyz23456789"


def new_job_id() -> str:
    """Return a random 10-character id without look-alike characters."""
    return "".join(secrets.choice(ID_LETTERS) for _ in range(10))


def _sweep_uploads(uploads: UploadStore) -> None:
    while True:
        try:
            uploads.remove_expired(utc_now())
        except OSError as error:
            structlog.get_logger().warning("upload cleanup failed", why=repr(error))
        time.sleep(SWEEP_SECONDS)


def run_api(settings: Settings) -> int:
    """Serve requests until the process is terminated."""
    engine, bulk = open_databases(settings.database_url, settings.metrics_url)
    storage = open_storage(str(settings.storage))
    stores = Queries(engine, bulk), RequestStore(engine), CordonStore(engine), DrillStore(engine), ProfileStore(engine)
    hub = read_hub_access(os.environ)
    backend = Backend(*stores, storage, utc_now, new_job_id, bool(settings.mlflow), hub, settings.is_one_machine)
    tokens = {role: read_token(settings.home, role.value) for role in Role}
    app = create_app(backend, AuthConfig(tokens, settings.hosts, utc_now))
    threading.Thread(target=_sweep_uploads, args=(UploadStore(storage),), name="uploads", daemon=True).start()
    uvicorn.run(
        app,
        host=settings.listen,
        port=settings.api_port,
        log_level="warning",
        access_log=False,
        timeout_graceful_shutdown=2,
    )
    return 0
