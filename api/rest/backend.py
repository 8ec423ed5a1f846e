"""What do the routes stand on? Ports to the store and the storage, and where time and chance come from."""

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
from service.store.wishes import WishStore
from workers.storage.folder import Storage


@dataclass(frozen=True, slots=True)
class Backend:
    """`now` and `new_id` come in so that tests can say them; `has_mlflow`: whether curves can be copied there;
    `exporting`: an archive takes a state's memory several times, so one is made at a time.
    """

    queries: Queries
    wishes: WishStore
    cordons: CordonStore
    drills: DrillStore
    profiles: ProfileStore
    storage: Storage
    now: Callable[[], datetime]
    new_id: Callable[[], str]
    has_mlflow: bool = False
    exporting: Lock = field(default_factory=Lock)

    def capacity(self) -> Capacity:
        """Return the cluster as the controller showed it last."""
        rows = self.queries.nodes()
        return Capacity(
            tuple(Node(row["id"], row["name"], row["total"], row["is_alive"], row["closed"]) for row in rows)
        )


async def backend(request: Request) -> Backend:
    """Return what the app was made with."""
    # Not a plain function, as no dependency here is: each of those would be called in a thread.
    found: Backend = request.app.state.backend
    return found


Back = Annotated[Backend, Depends(backend)]
