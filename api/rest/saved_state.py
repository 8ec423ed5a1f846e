"""A temporary API over the databases that `muster launch` has saved, for commands on a login node.

It reads a private copy, so an allocation may run meanwhile. A change needs the home directory for itself, like an
allocation, and is saved before it is confirmed.
"""

import asyncio
import os
import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import uvicorn
from starlette.concurrency import run_in_threadpool
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.rest.app import create_app
from api.rest.auth import AuthConfig, Role
from api.rest.problems import problem_response
from api.rest.server import SERVER_OPTIONS, new_job_id
from service.backend import Backend
from service.clock import utc_now
from service.errors import ServiceError
from service.housekeeping.tasks import purge_deleted_jobs
from service.install import launch_home
from service.install.reconciliation import catch_up
from service.presence import SAVED_DATABASES
from service.settings import LOOPBACK, Settings
from service.store.archive import MAIN
from service.store.engine import disposing, open_databases
from service.store.recovery.references import ReferenceStore
from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.backends import open_home_storage
from workers.common.wire.hub_access import read_hub_access


@contextmanager
def serving_saved_state(home: Path) -> Iterator[tuple[str, str, datetime]]:
    """Serve the API on loopback in a thread. Yield its URL, a token and the time of the copy."""
    saved_at = datetime.fromtimestamp((home / SAVED_DATABASES / MAIN).stat().st_mtime, UTC)
    version = launch_home.read_version(home)
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((LOOPBACK, 0)))
        settings = stack.enter_context(launch_home.loading_home(home))
        settings = settings.model_copy(update={"api_port": listener.getsockname()[1]})
        engines = open_databases(settings.database_url, settings.metrics_url)
        for engine in engines:
            stack.enter_context(disposing(engine))
        storage = open_home_storage(home)
        catch_up(ReferenceStore(engines[0]), storage, utc_now())
        hub = read_hub_access(os.environ)
        backend = Backend.open(engines, home, storage=storage, now=utc_now, new_id=new_job_id, hub=hub)
        tokens = {role: secrets.token_hex(32) for role in Role}
        app = create_app(backend, AuthConfig(tokens, settings.hosts, utc_now))
        saver = ChangeSaver(app, backend, settings, version)
        server = uvicorn.Server(uvicorn.Config(saver, **SERVER_OPTIONS))
        thread = threading.Thread(target=server.run, args=([listener],), name="api", daemon=True)
        thread.start()
        try:
            yield settings.url, tokens[Role.OPERATOR], saved_at
        finally:
            server.should_exit = True
            thread.join()


class ChangeSaver:
    """Middleware that runs each request other than GET as an edit of the home directory."""

    def __init__(self, app: ASGIApp, backend: Backend, settings: Settings, version: object) -> None:
        self._app = app
        self._backend = backend
        self._settings = settings
        self._version = version
        self._turn = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""
        if scope.get("method", "GET") == "GET":
            await self._app(scope, receive, send)
            return
        response: list[Message] = []

        async def hold_back(message: Message) -> None:
            response.append(message)

        loop = asyncio.get_running_loop()

        async def handle() -> None:
            await self._app(scope, receive, hold_back)

        try:
            async with self._turn:
                await run_in_threadpool(self._edit, lambda: asyncio.run_coroutine_threadsafe(handle(), loop).result())
        except (OSError, ServiceError, StorageError) as error:
            await problem_response(409, Reason.from_error(error))(scope, receive, send)
            return
        for message in response:
            await send(message)

    def _edit(self, change: Callable[[], None]) -> None:
        with launch_home.editing_home(self._settings, self._version):
            change()
            launch_home.save_home(self._settings)  # no file is removed while the saved rows still need it
            purge_deleted_jobs(self._backend)
        self._version = launch_home.read_version(self._settings.home)
