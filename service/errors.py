"""The control plane's exception hierarchy."""


class ServiceError(Exception):
    """Base class of control plane errors."""


class NotFound(ServiceError):
    """The resource does not exist."""


class Conflict(ServiceError):
    """The request conflicts with the resource's current state."""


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


class Unsupported(ServiceError):
    """The installation cannot work as configured."""
