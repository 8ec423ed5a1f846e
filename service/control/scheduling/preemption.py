"""Selection of the jobs to suspend for a request that shrinking other jobs cannot satisfy.

A request can preempt a job for one of five reasons:

- quota: the request is within its team's quota, and the job borrows.
- priority: the job has a lower priority, and borrows or belongs to the same team.
- fair_share: the job's team stays at or above its fair share, and above that of the requesting team.
- backfill: the job started while the requesting job was at the head of its queue. Across teams, this requires that the
  requesting team is below its fair share, so that this reason and the previous one cannot undo each other.
- short_job: the job is long and borrows, and a short job of its team and priority that is no larger is waiting.
  A long job also yields to a suspended one that was submitted before it. It is not suspended for a job that awaits
  new workers.

Jobs are preempted only if the request then fits, and only those whose capacity it needs.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Literal

from service.control.scheduling.admission import add_usage, find_exceeded
from service.control.scheduling.ledger import Account, Grant
from service.control.scheduling.ordering import get_place, has_passed, yields_to
from service.control.scheduling.placement import FreeCapacity

Cause = Literal[
    "suspended_for_quota",
    "suspended_for_priority",
    "suspended_for_fair_share",
    "suspended_for_backfill",
    "suspended_for_short_job",
    "suspended_as_long_job",
]
"""The message code of a suspension."""
EPSILON = 1e-9
"""Tolerance for rounding errors in comparisons of shares."""
RELEASE = 1
RESTORE = -1


@dataclass(frozen=True, slots=True)
class VictimGroup:
    """The possible victims among one team's guaranteed or borrowing jobs of one priority."""

    priority: int
    account: Account
    running: Sequence[Grant]
    """The running jobs that can be suspended, in order of preference."""
    min_rank_share: float
    """The dominant share of the smallest rank."""
    grown: dict[str, Grant] = field(default_factory=dict)
    """The jobs that were granted ranks in this pass."""


class Victims:
    """The jobs in groups, which lets a search rule out most of them at once."""

    def __init__(self, grants: Iterable[Grant], guaranteed: Container[str], suspendable: Container[str]) -> None:
        members: defaultdict[tuple[str, int, bool], list[Grant]] = defaultdict(list)
        for grant in grants:
            members[grant.claim.team, grant.claim.priority, grant.claim.job in guaranteed].append(grant)
        self.by_team: defaultdict[str, list[VictimGroup]] = defaultdict(list)
        self.borrowing: list[VictimGroup] = []
        self._group_of: dict[str, VictimGroup] = {}
        for (team, priority, is_guaranteed), jobs in members.items():
            running = _order_victims(grant for grant in jobs if grant.nodes and grant.claim.job in suspendable)
            group = VictimGroup(priority, jobs[0].account, running, min(grant.cost for grant in jobs))
            self.by_team[team].append(group)
            if not is_guaranteed:
                self.borrowing.append(group)
            self._group_of.update((grant.claim.job, group) for grant in jobs)

    def add_grown(self, grant: Grant) -> None:
        """Note that a job was granted ranks, which a later request may revoke."""
        self._group_of[grant.claim.job].grown[grant.claim.job] = grant


@dataclass(frozen=True, slots=True)
class Preemptor:
    """A request for `count` more ranks."""

    grant: Grant
    count: int
    is_guaranteed: bool
    """Whether the request is within its team's quota."""
    may_suspend: bool
    """Whether the lookahead lets it suspend running jobs. Otherwise it can only revoke grants of this pass."""
    reclaims_backfill: bool
    """Whether the job waits with a ticket, and so may preempt the jobs that passed it."""
    passes_long_jobs: bool
    """Whether the job is short and waits to borrow, and so may preempt long jobs of its team."""
    fair_share: float
    """The weighted share that every team has if all want to borrow."""


@dataclass(frozen=True, slots=True)
class Preemption:
    """The removal of a job's ranks from index `begin` to `end`. Starting at 0 suspends the job."""

    grant: Grant
    begin: int
    end: int
    cause: Cause


def _order_victims(grants: Iterable[Grant]) -> list[Grant]:
    """Return the running jobs that can be suspended: the smallest first, and among those the last in the queue."""
    suspendable = (grant for grant in grants if grant.claim.is_suspendable)
    return sorted(suspendable, key=lambda grant: (grant.claim.min_ranks * grant.cost, -get_place(grant.claim)))


def select_victims(request: Preemptor, victims: Victims, free: FreeCapacity) -> list[Preemption]:
    """Return the preemptions that make the request fit, or an empty list if there are none."""
    trial = None
    chosen: list[Preemption] = []
    for candidate in _list_candidates(request, _select_groups(request, victims)):
        # Release the ranks on a copy of the capacity. If the request never fits, no job may lose ranks for it.
        trial = trial or _Trial(request, free)
        trial.apply(candidate, RELEASE)
        chosen.append(candidate)
        if trial.fits():
            return _drop_unneeded(trial, chosen)
    return []


def _drop_unneeded(trial: "_Trial", chosen: Sequence[Preemption]) -> list[Preemption]:
    """Put back each preemption that the request does not need, starting with the most disruptive."""
    # The request did not fit without the last preemption. An earlier one may be useless, for example if it has freed
    # too little of a node to hold a rank.
    needed = [chosen[-1]]
    suspended = {chosen[-1].grant.claim.job} if chosen[-1].begin == 0 else set()
    for candidate in reversed(chosen[:-1]):
        # A suspended job loses all its ranks, so its earlier shrink cannot be put back.
        if candidate.grant.claim.job not in suspended:
            trial.apply(candidate, RESTORE)
            if trial.fits():
                continue
            trial.apply(candidate, RELEASE)
        needed.append(candidate)
        if candidate.begin == 0:
            suspended.add(candidate.grant.claim.job)
    return needed


def _list_candidates(request: Preemptor, eligible: Sequence[VictimGroup]) -> Iterator[Preemption]:
    """Yield the possible preemptions, from the least to the most disruptive.

    First jobs shrink to their minimum size. Then the jobs that this pass admitted keep waiting. Last, running jobs are
    suspended.
    """
    lost_by_team: defaultdict[str, float] = defaultdict(float)
    shrunk: set[str] = set()

    def preempt(grant: Grant, begin: int, end: int) -> Iterator[Preemption]:
        lost = (end - begin) * grant.cost
        # Include what the team loses to earlier candidates. Preemptions that are each fair could otherwise add up to
        # push it below its fair share.
        if cause := _find_cause(request, grant, lost_by_team[grant.claim.team] + lost):
            lost_by_team[grant.claim.team] += lost
            shrunk.add(grant.claim.job)
            yield Preemption(grant, begin, end, cause)

    for group in eligible:
        for grant in reversed(group.grown.values()):
            if len(grant.nodes) > grant.claim.min_ranks:
                yield from preempt(grant, grant.claim.min_ranks, len(grant.nodes))
    admitted = (grant for group in eligible for grant in reversed(group.grown.values()) if grant.claim.is_waiting)
    running = (grant for group in eligible if request.may_suspend for grant in group.running)
    for grant in chain(admitted, running):
        if grant.nodes:
            remaining = grant.claim.min_ranks if grant.claim.job in shrunk else len(grant.nodes)
            yield from preempt(grant, 0, remaining)


def _select_groups(request: Preemptor, victims: Victims) -> list[VictimGroup]:
    """Return the groups that may hold victims: lowest priority first, and then the team that borrows most."""
    claim = request.grant.claim
    account = request.grant.account
    preempts_same_priority = request.reclaims_backfill or request.passes_long_jobs
    highest_priority = claim.priority if preempts_same_priority else claim.priority - 1
    same_team = [group for group in victims.by_team[claim.team] if group.priority <= highest_priority]
    is_over_limit = find_exceeded(account.limits, account.used, claim.needs, request.count) is not None
    if is_over_limit and not same_team:
        return []
    share_to_keep = 0.0 if _reclaims_from_other_teams(request) else _share_to_keep(request)
    others = []
    for group in victims.borrowing:
        has_victims = group.running or group.grown
        if not has_victims or group.account is account:
            continue
        if request.is_guaranteed or group.priority < claim.priority:
            others.append(group)
        elif group.priority == claim.priority:
            borrowed_after = group.account.borrowed - group.min_rank_share
            if borrowed_after >= share_to_keep * group.account.weight - EPSILON:
                others.append(group)
    # A team at its limit preempts its own jobs first, since only they count towards that limit.
    return sorted(
        same_team + others,
        key=lambda group: (is_over_limit and group.account is not account, group.priority, -group.account.share),
    )


def _find_cause(request: Preemptor, other: Grant, lost: float) -> Cause | None:
    """Return why the request may preempt a job of an eligible group, whose team would lose `lost` in total."""
    claim = request.grant.claim
    theirs = other.claim
    is_same_team = theirs.team == claim.team
    if other is request.grant:
        return None
    if other.guaranteed and not is_same_team:  # a quota protects a job from other teams
        return None
    if request.is_guaranteed and not is_same_team:
        return "suspended_for_quota"
    if theirs.priority < claim.priority:
        return "suspended_for_priority"
    if is_same_team:
        return _find_cause_within_team(request, other)
    if _reclaims_from_other_teams(request) and has_passed(theirs, claim):
        return "suspended_for_backfill"
    share = (other.account.borrowed - lost) / other.account.weight
    return "suspended_for_fair_share" if share > _share_to_keep(request) else None


def _find_cause_within_team(request: Preemptor, other: Grant) -> Cause | None:
    """Return why the request may preempt a job of its own team and priority."""
    claim = request.grant.claim
    theirs = other.claim
    is_long_borrower = theirs.yields_to_short_jobs and not other.guaranteed
    # A running job is not suspended for a job that node autoscaling may serve.
    is_spared = claim.awaits_workers and not theirs.is_waiting
    is_yielding = is_long_borrower and not is_spared
    # A job without measurements counts as short, so a new job can suspend a long one of equal priority.
    if request.passes_long_jobs and is_yielding and claim.min_ranks <= theirs.min_ranks:
        return "suspended_for_short_job"
    if not request.reclaims_backfill or yields_to(claim, theirs):
        return None
    # A job that was assumed to be short, and proves to be long, yields to an older job that has been suspended.
    if is_yielding and claim.was_suspended and claim.created < get_place(theirs):
        return "suspended_as_long_job"
    return "suspended_for_backfill" if has_passed(theirs, claim) else None


def _reclaims_from_other_teams(request: Preemptor) -> bool:
    """Return whether the request may preempt other teams' backfill, because its team is below its fair share."""
    return request.reclaims_backfill and request.grant.account.share < request.fair_share - EPSILON


def _share_to_keep(request: Preemptor) -> float:
    """Return the weighted share that a team must keep when it is preempted for fairness."""
    account = request.grant.account
    requester_share = (account.borrowed + request.count * request.grant.cost) / account.weight
    return max(request.fair_share, requester_share) - EPSILON


class _Trial:
    """The effect of tentative preemptions on the number of ranks that fit, and on the team's usage."""

    def __init__(self, request: Preemptor, free: FreeCapacity) -> None:
        self._request = request
        self._needs = request.grant.claim.needs
        self._free = free.copy()
        self._fitting = free.count(self._needs)
        self._used = request.grant.account.used.copy()

    def apply(self, preemption: Preemption, sign: int) -> None:
        """Release the preempted ranks or put them back, for a `sign` of `RELEASE` or `RESTORE`."""
        claim = preemption.grant.claim
        nodes = preemption.grant.nodes[preemption.begin : preemption.end]
        columns = self._free.columns
        for node in nodes:
            if (at := self._free.index.get(node)) is not None:
                self._fitting -= self._count_on(at)
                for name, units in claim.needs:
                    columns[name][at] += sign * units
                self._fitting += self._count_on(at)
        if claim.team == self._request.grant.claim.team:
            add_usage(self._used, claim.needs, -sign * len(nodes))

    def fits(self) -> bool:
        """Return whether the request fits the capacity and its team's limit."""
        count = self._request.count
        limits = self._request.grant.account.limits
        return self._fitting >= count and find_exceeded(limits, self._used, self._needs, count) is None

    def _count_on(self, at: int) -> int:
        columns = self._free.columns
        return max(0, min([columns[name][at] // units for name, units in self._needs], default=0))
