"""ASGI application factory: middleware, error handlers, routes and the OpenAPI document."""

from typing import Any

from fastapi import Depends, FastAPI
from fastapi.responses import JSONResponse
from starlette.routing import Route

from api import VERSION
from api.rest.access import guard_job
from api.rest.audit_log import AuditLogMiddleware
from api.rest.auth import AuthConfig, Authenticator
from api.rest.auth_middleware import OPEN_PATHS, AuthMiddleware
from api.rest.batching import BatchedLookup
from api.rest.body_limits import BodyLimitMiddleware
from api.rest.not_modified import NotModifiedMiddleware
from api.rest.problems import PROBLEM_SCHEMA, PROBLEMS, install_error_handlers
from api.rest.public_url import PublicUrlMiddleware
from api.rest.request_limits import known_parameters
from api.rest.routes import (
    audit_log,
    autoscaling,
    branches,
    cleanup,
    diagnosis,
    drills,
    examples,
    export,
    finetune,
    job_parts,
    jobs,
    join,
    layouts,
    login,
    nodes,
    oidc,
    pages,
    profiles,
    prometheus,
    queue,
    secrets,
    stream,
    submit,
    sweeps,
    teams,
    tokenizing,
    tokens,
    uploads,
    usage,
    users,
    webhooks,
)
from service.backend import Backend

RESOURCES = (
    submit,
    finetune,
    tokenizing,
    branches,
    uploads,
    examples,
    jobs,
    job_parts,
    layouts,
    nodes,
    autoscaling,
    join,
    drills,
    profiles,
    stream,
    sweeps,
    export,
    users,
    tokens,
    oidc,
    audit_log,
    teams,
    queue,
    usage,
    secrets,
    webhooks,
    cleanup,
    diagnosis,
    prometheus,
    login,
)
"""The route modules, each with a `router`."""
PAGE_ROUTERS = pages.files, login.files
"""The routers of the web UI, whose pages contain no job data."""
BEARER = {"type": "http", "scheme": "bearer", "description": "A shared or personal token; for /v1/join, a join token."}


class DocumentedApi(FastAPI):
    """An application whose document also describes what its middleware and error handlers do."""

    def openapi(self) -> dict[str, Any]:
        """Return the document. FastAPI caches it, so each change here is idempotent."""
        document = super().openapi()
        components = document["components"]
        components["securitySchemes"] = {"token": BEARER}
        components["schemas"]["Problem"] = PROBLEM_SCHEMA
        # Generators read "a program or a script" as a union of two types without fields.
        components["schemas"]["JobSpec"].pop("anyOf", None)
        for path, operations in document["paths"].items():
            for operation in operations.values():
                operation["security"] = [] if path in OPEN_PATHS else [{"token": []}]
        return document


def list_first_segments() -> set[str]:
    """Return the first segment of every route's path."""
    routers = [*(part.router for part in RESOURCES), *PAGE_ROUTERS, oidc.flow_router]
    return {route.path.split("/")[1] for router in routers for route in router.routes if isinstance(route, Route)}


def create_app(backend: Backend, auth: AuthConfig) -> FastAPI:
    """Create the API application."""
    app = DocumentedApi(title="Muster", version=VERSION, docs_url=None, redoc_url=None, openapi_url=None)
    # FastAPI's own route would build the schema on the event loop. A synchronous one runs in a thread.
    app.add_route("/v1/openapi.json", lambda _: JSONResponse(app.openapi()), name="openapi", include_in_schema=False)
    authenticator = Authenticator(auth, backend.identity)
    heads = BatchedLookup(backend.queries.heads)
    app.state.backend = backend
    app.state.authenticator = authenticator
    app.state.job_heads = heads
    # The middleware that is added last runs first.
    app.add_middleware(NotModifiedMiddleware, heads=heads)
    app.add_middleware(AuthMiddleware, authenticator=authenticator)
    app.add_middleware(AuditLogMiddleware, backend=backend)
    app.add_middleware(PublicUrlMiddleware, public_url=auth.public_url)
    app.add_middleware(BodyLimitMiddleware)
    install_error_handlers(app)
    app.add_exception_handler(404, pages.handle_not_found)
    guards = [Depends(guard_job), Depends(uploads.guard_upload), Depends(known_parameters)]
    for part in RESOURCES:
        app.include_router(part.router, dependencies=guards, responses=PROBLEMS)
    for files in PAGE_ROUTERS:
        # A page's query parameters are read by its script.
        app.include_router(files, dependencies=[] if files is pages.files else [Depends(known_parameters)])
    app.include_router(oidc.flow_router)
    return app
