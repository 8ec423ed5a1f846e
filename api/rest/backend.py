"""FastAPI dependency injection for the route handlers: databases, checkpoint storage, clock and id generator."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from threading import Lock
from typing import Annotated

from fastapi import Depends, Request

from service.control.state.observation import Capacity, Node
from service.store.cordons import CordonStore
from service.store.drills import DrillStore
from service.store.profiles import ProfileStore
from service.store.queries import Queries
from service.store.requests import RequestStore
from workers.pretrained.hub_access import HubAccess
from workers.storage.folder import Storage


@dataclass(frozen=True, slots=True)
class Backend:
    """Services shared by all requests. Tests inject `now` and `new_id`.

    The `exporting` lock allows one export at a time, because each needs several times the model's size in memory.
    """

    queries: Queries
    requests: RequestStore
    cordons: CordonStore
    drills: DrillStore
    profiles: ProfileStore
    storage: Storage
    now: Callable[[], datetime]
    new_id: Callable[[], str]
    has_mlflow: bool = False
    hub: HubAccess = field(default_factory=lambda: HubAccess({"HF_HUB_OFFLINE": "1"}))
    is_one_machine: bool = True
    exporting: Lock = field(default_factory=Lock)

    def capacity(self) -> Capacity:
        """Return the cluster capacity that the controller last reported."""
        rows = self.queries.nodes()
        return Capacity(
            tuple(Node(row["id"], row["name"], row["total"], row["is_alive"], row["closed"]) for row in rows)
        )


async def backend(request: Request) -> Backend:
    """Return the application's backend."""
    # Dependencies are async because FastAPI would run synchronous ones in a thread.
    instance: Backend = request.app.state.backend
    return instance


Back = Annotated[Backend, Depends(backend)]
