"""Estimated start times of waiting jobs.

The estimate simulates the queue in order against resource totals. It ignores node boundaries, later submissions and the
slowdown of jobs that shrink.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from statistics import median

from service.control.scheduling.admission import Units, add_usage, find_exceeded
from service.control.scheduling.claims import Claim
from service.control.scheduling.ordering import has_passed


def estimate_waits(
    waiting: Sequence[Claim], running: Sequence[Claim], totals: Units, limits: Mapping[str, Units], now: float
) -> dict[str, float]:
    """Return the seconds until each waiting job starts. Jobs that depend on an unknown duration are left out."""
    pool = _Pool(totals, limits)
    waits: dict[str, float] = {}
    clock = 0.0
    durations = [seconds for claim in running if (seconds := _estimate_duration(claim, now)) is not None]
    typical = median(durations) if durations else None
    for claim in running:
        if not (waiting and _yields_to(claim, waiting[0])):
            ranks = len(claim.staying) if claim.curve is None else claim.min_ranks
            pool.occupy(claim, min(claim.requested_ranks, ranks), _estimate_duration(claim, now))
    for claim in waiting:
        while not pool.fits(claim) and pool.ends:
            clock = max(clock, pool.release_next())
        if not pool.fits(claim):
            break
        waits[claim.job] = clock
        duration = _estimate_duration(claim, now) or typical
        pool.occupy(claim, claim.min_ranks, None if duration is None else clock + duration)
    return waits


def _yields_to(claim: Claim, head: Claim) -> bool:
    """Return whether a running job is suspended as soon as that lets the head of the queue start."""
    if claim.team != head.team or not claim.is_suspendable:
        return False
    if claim.priority == head.priority:
        return has_passed(claim, head)
    return claim.priority < head.priority


def _estimate_duration(claim: Claim, now: float) -> float | None:
    """Return the seconds until a job finishes or reaches `max_runtime`, or None if neither is known."""
    if claim.max_seconds is None:
        return claim.seconds_left
    elapsed = now - (claim.started or now)
    allowed = max(0.0, claim.max_seconds - elapsed)
    return allowed if claim.seconds_left is None else min(allowed, claim.seconds_left)


class _Pool:
    """Resource usage of the cluster and of each team, with the times at which it ends."""

    def __init__(self, totals: Units, limits: Mapping[str, Units]) -> None:
        self._totals = totals
        self._limits = limits
        self._used: Counter[str] = Counter()
        self._by_team: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.ends: list[tuple[float, str, int, Claim]] = []

    def fits(self, claim: Claim) -> bool:
        """Return whether the job's minimum size fits the cluster and its team's limit."""
        if find_exceeded(self._totals, self._used, claim.needs, claim.min_ranks):
            return False
        limits = self._limits.get(claim.team, {})
        return not find_exceeded(limits, self._by_team[claim.team], claim.needs, claim.min_ranks)

    def occupy(self, claim: Claim, ranks: int, until: float | None) -> None:
        """Add a job's usage. Without `until`, it never ends."""
        add_usage(self._used, claim.needs, ranks)
        add_usage(self._by_team[claim.team], claim.needs, ranks)
        if until is not None:
            heappush(self.ends, (until, claim.job, ranks, claim))

    def release_next(self) -> float:
        """Remove the usage that ends first, and return when it does."""
        end, _, ranks, claim = heappop(self.ends)
        self.occupy(claim, -ranks, None)
        return end
