"""Exception types for a job's Python environment: permanent failures, and transient ones that are retried."""

from workers.common.errors import WorkerError


class UnfitPython(WorkerError):
    """No rank can run in the job's Python on this node, and a retry would fail the same way."""


class InstallInterrupted(WorkerError):
    """A network or resource error interrupted the installation; a retry may succeed."""
