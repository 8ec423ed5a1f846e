"""What does a controller remember of its jobs between two turns of its loop?

Copies of rows, and what was computed from them: all of it can be lost at any moment. It must not do anything.
"""

from dataclasses import dataclass, field

from service.control.scheduling.allocate import Claim, Offer
from service.control.state.observation import Capacity, SealSeen
from service.store.jobs import Versioned


@dataclass(slots=True)
class Cache:
    """What is known of each job, by its id."""

    known: dict[str, Versioned] = field(default_factory=dict)
    """The rows as last read, the oldest job first."""
    stale: set[str] = field(default_factory=set)
    """Jobs whose rows must be read again before the next visit. Until then their room counts as in `known`."""
    unread: dict[str, Claim] = field(default_factory=dict)
    """The claims of jobs whose rows this controller has never been able to read as a whole."""
    offers: dict[str, Offer] = field(default_factory=dict)
    seals: dict[str, SealSeen] = field(default_factory=dict)
    claims: dict[str, tuple[Versioned, Claim]] = field(default_factory=dict)
    """Each job's claim, with the rows from which it was computed."""
    shared: tuple[list[Claim], Capacity] | None = None
    """The claims and the capacity from which `offers` were computed."""

    def forget(self, job: str) -> None:
        """Drop all that is known of a job that has ended."""
        for part in (self.known, self.unread, self.offers, self.seals, self.claims):
            part.pop(job, None)
        self.stale.discard(job)
