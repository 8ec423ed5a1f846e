"""Messages for jobs that lack ranks on a cluster that can grow. The scheduler describes only the current nodes."""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import NamedTuple

from service.control.provisioning.backoff import Backoffs, compute_pause, is_paused
from service.control.provisioning.demand import Bottleneck
from service.control.provisioning.plan import ProvisioningPlan
from service.control.scheduling.claims import Claim, Offer
from service.control.scheduling.ordering import get_team
from service.control.scheduling.placement import Needs, to_units
from service.control.scheduling.shortage import SMALL_CLUSTER_CODES, describe_rank, describe_units
from service.control.state.teams import SchedulerConfig, Team
from service.control.state.workers import AutoscalerSeen, Inventory, Provider
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, kinds_in


class Explanation(NamedTuple):
    """A replacement for the scheduler's `Offer.text`, and for the queue's `held_by`."""

    text: Reason
    hold: str
    is_head: bool = False
    """The scheduler gives no ticket to a job that exceeds the current cluster, so smaller ones could starve it."""


def describe_problem(seen: AutoscalerSeen) -> Reason:
    """Return why requested workers do not arrive, or nothing."""
    if seen.is_silent:
        return Reason.of("autoscaler_silent")
    if seen.is_infeasible:
        return Reason.of("autoscaler_infeasible")
    return Reason.of("worker_launch_failed", group=seen.failed_group) if seen.failed_group else NOTHING


def describe_bad_group(
    plan: ProvisioningPlan, backoffs: Backoffs, inventory: Inventory, provider: Provider, now: datetime
) -> Reason:
    """Return what is wrong with the recent workers of a group that needs more, or nothing."""
    for group in plan.new:
        if (backoff := backoffs.get(group)) is not None and is_paused(backoff, now):
            minutes = round(compute_pause(backoff).total_seconds() / 60)
            return Reason.of("worker_launches_paused", group=group, count=backoff.failures, minutes=minutes)
        if group in inventory.timed_out and provider.join_timeout is not None:
            return Reason.of("worker_join_timeout", group=group, minutes=f"{provider.join_timeout / 60:.3g}")
    return NOTHING


def explain_waits(
    plan: ProvisioningPlan,
    claims: Iterable[Claim],
    offers: Mapping[str, Offer],
    config: SchedulerConfig,
    problem: Reason,
) -> dict[str, Explanation]:
    """Explain the jobs that wait for new workers, and those that the scheduler finds too large for the cluster."""
    shared: dict[tuple[Bottleneck, Needs, str], Explanation] = {}
    is_too_large: dict[str, bool] = {}
    explanations = {}
    for claim in claims:
        bottleneck = plan.bottlenecks.get(claim.job)
        offer = offers.get(claim.job)
        if bottleneck is None or offer is None:
            continue
        if offer.text not in is_too_large:
            is_too_large[offer.text] = bool(SMALL_CLUSTER_CODES & kinds_in(offer.text))
        if bottleneck == "workers" or is_too_large[offer.text]:
            key = bottleneck, claim.needs, claim.team
            if key not in shared:
                shared[key] = _explain(bottleneck, claim.needs, get_team(config, claim.team), plan.max_workers, problem)
            is_head = claim.job in plan.heads and is_too_large[offer.text]
            explanations[claim.job] = shared[key]._replace(is_head=True) if is_head else shared[key]
    return explanations


def _explain(bottleneck: Bottleneck, needs: Needs, team: Team, max_workers: int, problem: Reason) -> Explanation:
    match bottleneck:
        case "workers":
            causes = [Reason.of("held_by_workers"), *filter(None, [problem])]
        case "limit":
            limits = {name: units for name, units in to_units(team.limits).items() if name in dict(needs)}
            causes = [Reason.of(Code.HELD_BY_LIMIT, team=team.name, limit=describe_units(limits))]
        case "maximum":
            causes = [Reason.of("held_by_maximum", workers=max_workers)]
        case "cluster":
            causes = [Reason.of(Code.EXCEEDS_MAX_WORKERS, workers=max_workers)]
    text = Reason.all([describe_rank(dict(needs)), *causes])
    return Explanation(text, "capacity" if bottleneck == "maximum" else bottleneck)
