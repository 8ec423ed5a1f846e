"""Errors raised inside a script's calls to MindSpore.

They are RuntimeErrors, like MindSpore's own, so that a script's fallback code still catches them.
"""

from workers.common.errors import ProgramError, WorkerError


class DeviceRefused(ProgramError, RuntimeError):
    """The script selects a kind of device that its job does not have."""


class RendezvousFailed(WorkerError, RuntimeError):
    """The ranks cannot form a process group. The job is retried, with new ports and a new placement."""
