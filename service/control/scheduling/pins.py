"""Pinned rank counts: when a user's pin yields to the team's quota, and when a job's status names its pin.

A user's pin is a target, and not a condition of starting. Refusing a pin above the cluster's size would break programs
that scale before nodes join, and would not help once the cluster shrinks. An operator's pin stays a condition of
starting, so that a job can be given an exact size.

The quota is checked twice. A request holds the lock of its team's row, so concurrent pins cannot share the same quota.
Each pass checks it again.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from service.control.scheduling.admission import add_usage, find_exceeded
from service.control.scheduling.claims import Claim
from service.control.scheduling.holders import BOUND_CODES
from service.control.scheduling.ordering import get_team
from service.control.scheduling.placement import to_units
from service.control.state.job import Job, Phase
from service.control.state.teams import SchedulerConfig
from workers.common.messages.reason import Reason, in_ranks, kinds_in


def relax_pins(claims: Sequence[Claim], config: SchedulerConfig) -> Sequence[Claim]:
    """Make the ranks that users' pins added reclaimable, where a team's running jobs exceed its quota or limit.

    A pin fitted when it was set, but the quota may have been lowered since, or other jobs may have started.
    """
    used = {claim.team: Counter[str]() for claim in claims if claim.unpinned_ranks}
    if not used:
        return claims
    for claim in claims:
        if claim.staying and claim.team in used:
            # A pin counts in full, so that shrinking its job does not change this decision.
            add_usage(used[claim.team], claim.needs, claim.requested_ranks if claim.unpinned_ranks else claim.min_ranks)
    return [_relax_pin(claim, used[claim.team], config) if claim.unpinned_ranks else claim for claim in claims]


def _relax_pin(claim: Claim, used: Counter[str], config: SchedulerConfig) -> Claim:
    team = get_team(config, claim.team)
    if find_exceeded(to_units({**team.limits, **team.quota}), used, claim.needs, 0) is None:
        return claim
    return replace(claim, min_ranks=min(claim.min_ranks, claim.unpinned_ranks))


def mention_pin(job: Job, shortage: Reason) -> Reason:
    """Extend the description of a job's missing capacity with its pin, if that is a cause."""
    if job.desired_ranks is None or job.desired_ranks <= job.spec.min_ranks:
        return shortage
    delays_start = job.phase is Phase.WAITING and job.min_ranks > job.spec.min_ranks
    if not delays_start and BOUND_CODES.isdisjoint(kinds_in(shortage)):
        return shortage
    return Reason.all([shortage, Reason.of("scale_pin_unmet", job=job.id, ranks=in_ranks(job.desired_ranks))])
