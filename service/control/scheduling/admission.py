"""Admission against a team's quota and limit.

Only the resources that a quota or limit names are counted. A job within a quota of NPUs is guaranteed its CPUs and
memory too. A job that uses none of the named resources borrows.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import groupby

from service.control.scheduling.claims import Claim
from service.control.scheduling.ordering import has_passed
from service.control.scheduling.placement import Needs

Units = Mapping[str, int]


def add_usage(used: Counter[str], needs: Needs, ranks: int) -> None:
    """Add the resources of `ranks` ranks, which may be negative."""
    for name, units in needs:
        used[name] = used.get(name, 0) + units * ranks


def find_exceeded(bounds: Units, used: Units, needs: Needs, ranks: int) -> str | None:
    """Return the resource whose bound `ranks` more ranks would exceed, or None."""
    if bounds:
        for name, units in needs:
            if name in bounds and used.get(name, 0) + units * ranks > bounds[name]:
                return name
    return None


def fits_quota(quota: Units, used: Units, needs: Needs, ranks: int) -> bool:
    """Return whether the quota covers `ranks` more ranks."""
    uses_quota_resource = False
    for name, units in needs:
        if name in quota:
            if used.get(name, 0) + units * ranks > quota[name]:
                return False
            uses_quota_resource = True
    return uses_quota_resource


def select_guaranteed(queue: Iterable[Claim], quota: Units, used: Units) -> set[str]:
    """Return the jobs of one team whose minimum size fits the quota, of which `used` is taken.

    The jobs are in queue order. A running job that does not fit borrows, but its minimum size still counts against the
    quota of later jobs. A job's requested size takes precedence over the minimum size of a lower-priority job.
    """
    guaranteed: set[str] = set()
    promised = Counter(used)
    for _, level in groupby(queue, key=lambda claim: claim.priority):
        covered = []
        for claim in order_running_first(list(level), has_passed):
            if fits_quota(quota, promised, claim.needs, claim.usual_min_ranks or claim.min_ranks):
                guaranteed.add(claim.job)
                covered.append(claim)
            if claim.job in guaranteed or not claim.is_waiting:
                add_usage(promised, claim.needs, claim.min_ranks)
        for claim in covered:
            # Reserve the ranks between the minimum and the requested size, as far as full replicas fit the quota.
            fitting = min((quota[name] - promised[name]) // units for name, units in claim.needs if name in quota)
            additional = min(claim.requested_ranks - claim.min_ranks, fitting - fitting % claim.replica)
            add_usage(promised, claim.needs, max(0, additional))
    return guaranteed


def order_running_first(level: list[Claim], is_backfill: Callable[[Claim, Claim], bool]) -> list[Claim]:
    """Move the running jobs to the front, except those that the first waiting job can suspend as backfill."""
    head = next((claim for claim in level if claim.is_waiting), None)
    if head is None:
        return level
    return sorted(level, key=lambda claim: claim.is_waiting or is_backfill(claim, head))


def select_over_limit(queue: Iterable[Claim], limits: Units) -> list[Claim]:
    """Return the running jobs of one team that must be suspended, because its limit was lowered."""
    running = [claim for claim in queue if claim.staying]
    excess: list[Claim] = []
    used: Counter[str] = Counter()
    # Jobs that cannot be suspended are counted first, since they keep their ranks in any case.
    for claim in sorted(running, key=lambda claim: claim.is_suspendable):
        ranks = min(claim.min_ranks, len(claim.staying))
        if claim.is_suspendable and find_exceeded(limits, used, claim.needs, ranks):
            excess.append(claim)
        else:
            add_usage(used, claim.needs, ranks)
    return excess
