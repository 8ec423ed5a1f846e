"""The controller's in-memory cache of job rows and derived values. It can be discarded at any time."""

from dataclasses import dataclass, field

from service.control.scheduling.claims import Claim, Offer
from service.control.state.observation import SealSeen
from service.store.job_state.jobs import Versioned


@dataclass(slots=True)
class JobCache:
    """Cached state, by job id."""

    known: dict[str, Versioned] = field(default_factory=dict)
    """The rows as last read, the oldest job first."""
    stale: set[str] = field(default_factory=set)
    """Jobs that must be reloaded before reconciliation. Until then, `known` determines their allocation."""
    unread: dict[str, Claim] = field(default_factory=dict)
    """Claims of jobs whose rows this controller has never been able to load."""
    offers: dict[str, Offer] = field(default_factory=dict)
    seals: dict[str, SealSeen] = field(default_factory=dict)
    claims: dict[str, tuple[Versioned, Claim]] = field(default_factory=dict)
    """Each job's claim, with the rows from which it was computed."""

    def forget(self, job: str) -> None:
        """Discard the cached state of a job that has ended."""
        for part in (self.known, self.unread, self.offers, self.seals, self.claims):
            part.pop(job, None)
        self.stale.discard(job)
