"""Queue order and fair-share weights.

Each team has one queue per priority. The FIFO policy orders it by submission time. The elastic policy uses tickets. A
ticket is the time at which a job reached the head of its queue or started, and a suspension renews it. The order is:

1. Jobs with a ticket, by that time. A job that has been suspended is ordered by its submission time instead.
2. The other jobs, by their owner's past usage, and then by submission time.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from math import inf

from service.control.scheduling.claims import Claim
from service.control.state.teams import Amounts, SchedulerConfig, Team

PastUsage = Mapping[tuple[str, str], Amounts]
"""Decayed mean of the reserved resources, by (team, owner)."""
PastShares = Mapping[tuple[str, str], float]
"""Past usage as a fraction of the cluster, by (team, owner)."""


def get_team(config: SchedulerConfig, name: str) -> Team:
    """Return a team. One that was created since the last reload has the defaults."""
    return config.teams.get(name) or Team(name)


def compute_past_shares(past: PastUsage, totals: Amounts) -> dict[tuple[str, str], float]:
    """Return each user's past usage as the largest fraction of any resource (dominant share)."""
    shares = {}
    for user, amounts in past.items():
        fractions = (amount / totals[name] for name, amount in amounts.items() if totals.get(name))
        shares[user] = max(fractions, default=0.0)
    return shares


def compute_weights(teams: Iterable[str], config: SchedulerConfig, past: PastShares) -> dict[str, float]:
    """Return the effective weights. A team that has used the whole cluster for a long time has half its weight."""
    used: defaultdict[str, float] = defaultdict(float)
    for (team, _), share in past.items():
        used[team] += share
    return {team: get_team(config, team).weight / (1 + min(1.0, used[team])) for team in teams}


def order_claims(claims: Iterable[Claim], config: SchedulerConfig, past: PastShares) -> list[Claim]:
    """Return the claims by descending priority, and then in queue order."""
    if config.policy == "fifo":
        return sorted(claims, key=lambda claim: (-claim.priority, claim.created))

    def key(claim: Claim) -> tuple[int, float, float, float]:
        if claim.ticket is not None:
            return -claim.priority, get_place(claim), 0.0, claim.created
        return -claim.priority, inf, past.get((claim.team, claim.owner), 0.0), claim.created

    return sorted(claims, key=key)


def select_new_heads(refused: Iterable[Claim]) -> set[str]:
    """Return the jobs without a ticket that are the first of their team and priority. `refused` is in queue order."""
    heads: dict[tuple[str, int], Claim] = {}
    for claim in refused:
        heads.setdefault((claim.team, claim.priority), claim)
    return {claim.job for claim in heads.values() if claim.ticket is None}


def has_passed(other: Claim, claim: Claim) -> bool:
    """Return whether `other` was started, or is about to be, while `claim` was at the head of its queue."""
    if claim.ticket is None:  # `claim` has not reached the head
        return False
    if other.ticket is None:  # `other` has not started yet
        return True
    has_later_ticket = (other.ticket, other.created) > (claim.ticket, claim.created)
    is_ahead_in_queue = other.team == claim.team and get_place(other) < get_place(claim)
    return has_later_ticket and not is_ahead_in_queue


def yields_to(claim: Claim, other: Claim) -> bool:
    """Return whether `claim` is long and `other` is short, so that `claim` cannot preempt it as backfill."""
    return claim.yields_to_short_jobs and other.is_short


def get_place(claim: Claim) -> float:
    """Return the time by which a job with a ticket is ordered."""
    if claim.was_suspended or claim.ticket is None:
        return claim.created
    return claim.ticket
