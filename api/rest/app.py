"""How is the API put together? A composition root: settings and stores in, an ASGI app out."""

from fastapi import FastAPI

from api import VERSION
from api.rest.auth import Doors, Guard
from api.rest.backend import Backend
from api.rest.not_modified import Unchanged
from api.rest.problems import install_error_handlers
from api.rest.routes import (
    drills,
    examples,
    export,
    job_parts,
    jobs,
    layouts,
    nodes,
    pages,
    profiles,
    prometheus,
    stream,
    submit,
)


def create_app(backend: Backend, doors: Doors) -> FastAPI:
    """Return the API over a backend, behind the doors."""
    app = FastAPI(title="Muster", version=VERSION, docs_url=None, redoc_url=None, openapi_url="/v1/openapi.json")
    app.state.backend, app.state.doors = backend, doors
    app.add_middleware(Unchanged, queries=backend.queries)
    app.add_middleware(Guard, doors=doors)  # added last, it comes first
    install_error_handlers(app)
    app.add_exception_handler(404, pages.nowhere)
    for part in (
        submit, examples, jobs, job_parts, layouts, nodes, drills, profiles, stream, export, prometheus, pages,
    ):  # fmt: skip
        app.include_router(part.router)
    app.include_router(pages.files)
    return app
