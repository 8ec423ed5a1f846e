"""The control plane's exception hierarchy."""

from pathlib import Path

from workers.common.messages.reason import Json, Reason
from workers.common.spec.errors import format_errors


class ServiceError(Exception):
    """Base class of control plane errors."""


class NotFound(ServiceError):
    """The resource does not exist. Raise it with a `Reason`, whose code the API reports."""


class Conflict(ServiceError):
    """The request conflicts with the resource's current state. Raise it with a `Reason`."""


class JobKept(Conflict):
    """The job's `keep` label exempts it from a deletion."""


class InvalidFields(ServiceError):
    """Fields of a request have invalid values. `errors` holds an entry of `field_error` for each."""

    def __init__(self, *errors: Json) -> None:
        super().__init__(*errors)
        self.errors = list(errors)

    def __str__(self) -> str:
        return format_errors(self.errors)


class Fenced(ServiceError):
    """Optimistic concurrency conflict: another writer changed the row, so the decision must be recomputed."""


class LeaseLost(ServiceError):
    """A newer term holds the lease, so this controller must exit."""


class InvalidTransition(ServiceError):
    """A decision attempted an invalid phase transition."""


class ClusterUnavailable(ServiceError):
    """Ray is unreachable. The cluster's state is unknown, and must not be treated as empty."""


class StoreUnavailable(ServiceError):
    """The database is unreachable or locked. Nothing was written, and the operation can be retried."""


class NoSpareConnection(StoreUnavailable):
    """The database server is at its connection limit, or its remaining connections are reserved for the controllers."""

    def __init__(self) -> None:
        super().__init__("all connections to the database are busy")


class StoreUnwritable(StoreUnavailable):
    """The database is read-only or its disk full. `folder` holds its SQLite file, and is None for PostgreSQL."""

    def __init__(self, why: Reason, folder: Path | None = None) -> None:
        super().__init__(why)
        self.folder = folder


class Unsupported(ServiceError):
    """The installation cannot work as configured."""


class StorageMismatch(Unsupported):
    """The storage belongs to another database."""
