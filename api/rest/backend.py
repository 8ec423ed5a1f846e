"""FastAPI dependency injection of the backend into route handlers."""

from typing import Annotated

from fastapi import Depends, Request

from service.backend import Backend


async def backend(request: Request) -> Backend:
    """Return the application's backend."""
    # Dependencies are async because FastAPI would run synchronous ones in a thread.
    instance: Backend = request.app.state.backend
    return instance


Back = Annotated[Backend, Depends(backend)]
