"""In which states can a job, a generation and a host be, and which moves are allowed between a job's phases?

It must not know what moves them.
"""

from enum import StrEnum


class Phase(StrEnum):
    """The lifecycle phase of a job."""

    WAITING = "WAITING"
    LAUNCHING = "LAUNCHING"
    RUNNING = "RUNNING"
    REGROUPING = "REGROUPING"
    DRAINING = "DRAINING"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"

    @property
    def is_terminal(self) -> bool:
        """Whether the job has ended."""
        return self in TERMINAL


TERMINAL = frozenset({Phase.SUCCEEDED, Phase.FAILED, Phase.CANCELLED})
OVER = [phase.value for phase in TERMINAL]
"""The terminal phases as column values."""
TRAINS = (Phase.RUNNING, Phase.REGROUPING)
"""Phases in which the ranks hold the training state in memory."""
MOVES: dict[Phase, frozenset[Phase]] = {
    Phase.WAITING: frozenset({Phase.LAUNCHING, *TERMINAL}),
    Phase.LAUNCHING: frozenset({Phase.RUNNING, Phase.DRAINING}),
    Phase.RUNNING: frozenset({Phase.REGROUPING, Phase.DRAINING}),
    Phase.REGROUPING: frozenset({Phase.RUNNING, Phase.DRAINING}),
    Phase.DRAINING: frozenset({Phase.WAITING, *TERMINAL}),
    **dict.fromkeys(TERMINAL, frozenset[Phase]()),
}


class GenerationState(StrEnum):
    """PLANNED until its members report that they train, then LIVE until it has ENDED."""

    PLANNED = "PLANNED"
    LIVE = "LIVE"
    ENDED = "ENDED"


class HostState(StrEnum):
    """A WANTED host is launched if missing, a DOOMED host is being terminated, and a GONE host has exited."""

    WANTED = "WANTED"
    DOOMED = "DOOMED"
    GONE = "GONE"
