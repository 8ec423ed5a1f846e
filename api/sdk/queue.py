"""SDK methods for the queue and job priorities."""

from typing import Literal, TypedDict

from ..connection import Connection, drop_none, quote_segment
from ..responses import Job, SentenceParts, Timestamp

Priority = Literal["low", "normal", "high", "urgent"]
HeldBy = Literal["capacity", "fragmentation", "limit", "cluster", "reservation", "release", "backoff", "workers"]


class QueuedJob(TypedDict):
    """A waiting job."""

    position: int
    """Counted from 1 over the waiting jobs of all teams."""
    id: str
    name: str
    owner: str
    team: str
    priority: Priority
    ranks: int
    """Requested number of ranks."""
    min_ranks: int
    """Number of ranks with which the job can start."""
    resources: dict[str, float]
    """Resources per rank, by Ray resource name."""
    waiting_since: Timestamp
    is_suspended: bool
    """Whether the scheduler preempted the job, which resumes from its checkpoint."""
    held_by: HeldBy | None
    """What keeps the job from starting; None until the scheduler has seen it."""
    starts_at: Timestamp | None
    """Estimated start; None if unknown."""
    reason: str
    reason_parts: SentenceParts | None


class Queue(TypedDict):
    """The waiting jobs that the caller may see, in queue order."""

    items: list[QueuedJob]
    total: int
    """Number of waiting jobs of all teams."""


class QueueMethods(Connection):
    """Methods of `Client` for the queue and job priorities."""

    def queue(self, team: str | None = None) -> Queue:
        """List the waiting jobs of your teams, or of one team. Paused jobs are not in the queue."""
        return self._call("GET", "/v1/queue", params=drop_none(team=team))

    def set_priority(self, job: str, priority: Priority) -> Job:
        """Change a job's priority. Only an operator can exceed the team's `max_priority`."""
        return self._call("POST", f"/v1/jobs/{quote_segment(job)}/priority", json={"priority": priority})
