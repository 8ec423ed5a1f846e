"""SDK methods for node autoscaling."""

from typing import Literal, TypedDict

from ..connection import Connection, drop_none
from ..responses import SentenceParts

WorkerBound = int | Literal["default"]


class WorkerGroup(TypedDict):
    """A node type of the provider config, and its workers."""

    name: str
    resources: dict[str, float]
    """Resources per worker, by Ray resource name."""
    min_workers: int
    max_workers: int
    ready: int
    pending: int
    draining: int


class Autoscaling(TypedDict):
    """The bounds and the state of node autoscaling. Nodes that an operator started are not workers."""

    is_enabled: bool
    """Whether a provider config is set. Otherwise all numbers are 0."""
    min_workers: int
    max_workers: int
    provider_min_workers: int
    """With `provider_max_workers`, the range within which operators may set the bounds."""
    provider_max_workers: int
    idle_timeout: float
    """Seconds for which a worker is unneeded before it is drained."""
    ready: int
    """Workers that accept ranks."""
    pending: int
    """Workers that are requested, but have not joined yet."""
    draining: int
    """Unschedulable workers, which are terminated once their ranks have left."""
    groups: list[WorkerGroup]
    problem: str
    """Why pending workers do not arrive; empty if no problem is known."""
    problem_parts: SentenceParts | None


class AutoscalingMethods(Connection):
    """Methods of `Client` for node autoscaling."""

    def autoscaling(self) -> Autoscaling:
        """Get the minimum and maximum number of workers, and the ready, pending and draining ones."""
        return self._call("GET", "/v1/autoscaling")

    def configure_autoscaling(
        self, *, min_workers: WorkerBound | None = None, max_workers: WorkerBound | None = None
    ) -> Autoscaling:
        """Change the given bounds (operators only). "default" restores the bound of the provider config."""
        given = drop_none(min_workers=min_workers, max_workers=max_workers)
        body = {name: None if value == "default" else value for name, value in given.items()}
        return self._call("PATCH", "/v1/autoscaling", json=body)
