"""Detection of the cycles that the lookahead misses, so that constant demand always reaches a constant allocation.

A job that loses the same ranks twice under the same demand is in a cycle. If it was suspended, it is not suspended
again. If it was shrunk, it does not grow to that size again. Both rules end when the demand changes.

This history is the scheduler's only memory, and a controller restart clears it.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from service.control.scheduling.claims import Claim, Offer

REPEATS = 2
"""Number of identical losses that indicates a cycle."""


class Loss(NamedTuple):
    """The shrinking or suspension of a job whose ranks were on these nodes."""

    job: str
    nodes: tuple[str, ...]
    is_suspension: bool


@dataclass(frozen=True, slots=True)
class DampingHistory:
    """What the jobs have lost since the demand last changed."""

    losses: Counter[Loss] = field(default_factory=Counter)
    offered: Sequence[Loss] = ()
    """The losses of the latest pass. They count once the jobs have followed their offers."""


def note_offers(history: DampingHistory, claims: Sequence[Claim], offers: Mapping[str, Offer]) -> DampingHistory:
    """Return the history with the losses that a pass has decided."""
    offered = []
    for claim in claims:
        offer = offers[claim.job]
        if offer.suspends or offer.released:
            offered.append(Loss(claim.job, tuple(sorted(claim.staying)), offer.suspends))
    return DampingHistory(history.losses, offered)


def count_losses(history: DampingHistory, claims: Sequence[Claim]) -> DampingHistory:
    """Return the history with the losses that have happened since the latest pass."""
    nodes = {claim.job: claim.staying for claim in claims} if history.offered else {}
    happened = (loss for loss in history.offered if tuple(sorted(nodes[loss.job])) != loss.nodes)
    return DampingHistory(history.losses + Counter(happened))


def damp_cycles(history: DampingHistory, claims: Sequence[Claim]) -> Sequence[Claim]:
    """Return the claims, with the jobs that are in a cycle protected or capped."""
    repeated = [loss for loss, count in history.losses.items() if count >= REPEATS]
    if not repeated:
        return claims
    by_job = {claim.job: claim for claim in claims}
    for loss in repeated:
        claim = by_job[loss.job]
        by_job[loss.job] = replace(claim, is_protected=True) if loss.is_suspension else _cap(claim, len(loss.nodes) - 1)
    return list(by_job.values())


def _cap(claim: Claim, ranks: int) -> Claim:
    max_ranks = max(claim.min_ranks, min(claim.max_ranks, ranks - ranks % claim.replica))
    return replace(claim, requested_ranks=min(claim.requested_ranks, max_ranks), max_ranks=max_ranks)
