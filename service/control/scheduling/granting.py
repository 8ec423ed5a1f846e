"""The rounds of a scheduling pass, which decide how many ranks each job gets.

Requests within a quota are served first, and then those that borrow. Within each of the two tiers, priorities are
served in descending order. Within a priority, the team with the smallest weighted share goes next (max-min fairness).

Between teams, a job requests each intermediate size, so that the elastic policy's bonus for its current size cannot
override fair share.

A rank moves between teams only if the receiver is then still no better off. Indivisible shares would otherwise
alternate.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import chain
from math import inf
from typing import NamedTuple

from service.control.scheduling.admission import (
    Units,
    add_usage,
    find_exceeded,
    fits_quota,
    select_guaranteed,
    select_over_limit,
)
from service.control.scheduling.claims import Claim
from service.control.scheduling.elastic import request_elastic
from service.control.scheduling.estimates import estimate_waits
from service.control.scheduling.ledger import Grant, Hold, Ledger
from service.control.scheduling.placement import Needs
from service.control.scheduling.preemption import EPSILON, Preemptor, Victims, select_victims
from service.control.scheduling.requests import GrowthRequest, request_fifo, request_minimums, request_survivors
from service.control.state.teams import Policy
from workers.common.messages.reason import Reason

Queues = Mapping[str, Sequence[Grant]]
"""Each team's jobs, by descending priority and then in queue order."""


class Suspension(NamedTuple):
    """A job that was suspended so that `preemptor` gets `ranks` ranks."""

    preemptor: Claim
    ranks: int
    victim: Claim
    is_guaranteed: bool


class Approval(NamedTuple):
    """The suspensions that a pass may make."""

    sizes: Mapping[str, int] = {}
    """The size up to which each job may suspend others."""
    victims: Container[str] = frozenset()


class Rounds:
    """Serves requests against a ledger whose grants are in queue order."""

    def __init__(self, ledger: Ledger, policy: Policy, now: float, approval: Approval) -> None:
        self.ledger = ledger
        self._policy = policy
        self._now = now
        self._approval = approval
        self.suspensions: list[Suspension] = []
        self.considered: dict[str, Grant] = {}
        """The waiting jobs, in the order in which they were first considered."""
        self.reserving: list[Grant] = []
        """The waiting jobs for which the FIFO policy keeps capacity idle."""
        self._queues = _group_by_team(grant for grant in ledger.grants.values() if _is_admissible(grant, ledger))
        self._guaranteed: set[str] = set()
        """The jobs whose minimum size is within their team's quota."""
        self._blocked: list[Grant] = []
        """The waiting jobs whose minimum size was refused, in the order of refusal."""
        self._victims = Victims((), (), ())
        self._smallest_refused: dict[tuple[object, ...], int] = {}
        """For each kind of request, the smallest rank count for which preemption has failed."""
        self._waits: dict[str, float] = {}
        self._unpreemptible: Counter[str] = Counter()
        """The resources that unpreemptible jobs borrow."""
        self._fair_share = 0.0

    def run(self) -> None:
        """Grant ranks to all jobs."""
        self._enforce_limits()
        # Decide which jobs the quotas cover before serving any request, since other teams must not preempt those jobs.
        covered = self._cover_minimums()
        self._victims = Victims(chain.from_iterable(self._queues.values()), self._guaranteed, self._approval.victims)
        self._serve_tier(covered, is_guaranteed=True)
        self._serve_tier(self._cover_minimums(), is_guaranteed=True)  # quota that higher priorities left unused
        for grant in chain.from_iterable(self._queues.values()):
            if not grant.claim.is_preemptible:
                add_usage(self._unpreemptible, grant.claim.needs, len(grant.nodes) - grant.guaranteed)
        # Teams share only what the quotas leave, which is known once the guaranteed tier has been served.
        self._fair_share = self._compute_fair_share()
        self._serve_tier(self._queues, is_guaranteed=False)
        for queue in self._queues.values():
            for request in request_survivors(queue):
                self._serve(request, is_guaranteed=False)

    def explain_shortages(self) -> None:
        """Distinguish the jobs for which the free capacity would suffice if it were on the right nodes."""
        fitting_in_total: dict[Needs, int] = {}
        for grant in self.considered.values():
            needs = grant.claim.needs
            lacks_capacity = grant.hold == "capacity" and not grant.nodes
            if lacks_capacity and needs:
                if needs not in fitting_in_total:
                    usable = self.ledger.empty.count_by_node(needs) > 0
                    fitting_in_total[needs] = min(
                        self.ledger.free.total(name, usable) // units for name, units in needs
                    )
                grant.hold = "fragmentation" if fitting_in_total[needs] >= grant.claim.min_ranks else "capacity"

    def _enforce_limits(self) -> None:
        for team, queue in self._queues.items():
            account = self.ledger.accounts[team]
            is_over = any(account.used[name] > units for name, units in account.limits.items())
            if not is_over:
                continue
            for claim in select_over_limit((grant.claim for grant in queue), account.limits):
                self._suspend(self.ledger.grants[claim.job], Reason.of("suspended_for_limit", team=team))

    def _cover_minimums(self) -> Queues:
        """Guarantee the minimum sizes that fit the unused quotas, and return their jobs.

        Other teams can no longer preempt these jobs.
        """
        covered = {}
        for team, queue in self._queues.items():
            account = self.ledger.accounts[team]
            if account.quota:
                rest = [grant for grant in queue if grant.claim.job not in self._guaranteed and not grant.suspension]
                jobs = select_guaranteed((grant.claim for grant in rest), account.quota, account.quota_used)
                covered[team] = [grant for grant in rest if grant.claim.job in jobs]
                self._guaranteed |= jobs
        for grant in chain.from_iterable(covered.values()):
            self.ledger.guarantee(grant, len(grant.nodes))
        return covered

    def _compute_fair_share(self) -> float:
        """Divide the capacity outside the used quotas by the weights of the teams that want to borrow."""
        covered = sum(grant.guaranteed * grant.cost for queue in self._queues.values() for grant in queue)
        weights = sum(
            self.ledger.accounts[team].weight
            for team, queue in self._queues.items()
            if any(grant.guaranteed < grant.claim.requested_ranks for grant in queue)
        )
        return max(0.0, 1 - covered) / weights if weights else 0.0

    def _serve_tier(self, queues: Queues, *, is_guaranteed: bool) -> None:
        priorities = sorted({grant.claim.priority for queue in queues.values() for grant in queue}, reverse=True)
        for priority in priorities:
            level = _select_priorities(queues, priority, priority)
            for request in self._list_first_requests(level, is_guaranteed=is_guaranteed):
                self._serve(request, is_guaranteed=is_guaranteed)
            # The last round includes all priorities, since none of them has a right to opportunistic ranks.
            is_last = priority == priorities[-1]
            active = _select_priorities(queues, priority, priorities[0]) if is_last else level
            self._share_fairly(self._list_requests(active, is_last=is_last), is_guaranteed)

    def _list_first_requests(self, level: Queues, *, is_guaranteed: bool) -> Iterator[GrowthRequest]:
        """Yield the requests that precede fair sharing.

        Running jobs below their minimum size come first: they hold idle ranks, and two of them could deadlock. Then
        come the heads of the teams that are below their fair share, so that a large job does not starve.
        """
        yield from request_minimums(grant for queue in level.values() for grant in queue if not grant.claim.is_waiting)
        if self._policy == "elastic" and not is_guaranteed:
            first_waiting = filter(None, map(_find_head, level.values()))
            heads = [head for head in first_waiting if head.claim.ticket is not None]
            heads.sort(key=lambda grant: (grant.claim.ticket, grant.claim.created))
            yield from request_minimums(head for head in heads if head.account.share < self._fair_share - EPSILON)

    def _list_requests(self, queues: Queues, *, is_last: bool) -> list[Iterator[GrowthRequest]]:
        teams = [queue for queue in queues.values() if queue]
        if self._policy == "fifo":
            return [request_fifo(queue, is_last=is_last) for queue in teams]
        return [request_elastic(queue, is_last=is_last, is_shared=len(teams) > 1) for queue in teams]

    def _share_fairly(self, teams: Sequence[Iterator[GrowthRequest]], is_guaranteed: bool) -> None:
        """Serve the teams' requests in ascending order of the weighted share that each one results in."""
        heap = []
        for index, requests in enumerate(teams):
            if (first := next(requests, None)) is not None:
                heap.append((_share_after(first), index, first))
        heapify(heap)
        while heap:
            _, index, request = heap[0]
            self._serve(request, is_guaranteed=is_guaranteed)
            # The heap has one request per team. The next is ranked only now, since its share depends on this outcome.
            if (following := next(teams[index], None)) is None:
                heappop(heap)
            else:
                heapreplace(heap, (_share_after(following), index, following))

    def _serve(self, request: GrowthRequest, *, is_guaranteed: bool) -> None:
        """Grant a request entirely, or record why it is refused."""
        grant = request.grant
        claim = grant.claim
        count = request.ranks - len(grant.nodes)
        is_minimum = len(grant.nodes) < claim.min_ranks
        if count <= 0 or grant.suspension is not None:
            return
        # This is not recorded as a refusal, because the job can still borrow in the next tier.
        if is_guaranteed and not fits_quota(grant.account.quota, grant.account.quota_used, claim.needs, count):
            return
        if claim.is_waiting and is_minimum:
            self.considered.setdefault(claim.job, grant)
        if is_minimum and claim.job in self.ledger.alternatives:
            hold = self._admit_in_any_class(request, count, is_guaranteed)
        else:
            hold = self._admit(request, count, is_guaranteed)
        if hold is not None:
            self._record_refusal(grant, hold, is_minimum=is_minimum, is_guaranteed=is_guaranteed)
            return
        grant.hold = None
        self._victims.add_grown(grant)
        if is_guaranteed:
            self.ledger.guarantee(grant, request.ranks)
        elif not claim.is_preemptible:
            add_usage(self._unpreemptible, claim.needs, count)

    def _admit_in_any_class(self, request: GrowthRequest, count: int, is_guaranteed: bool) -> Hold | None:
        """Try each node class that a waiting job may use, until one admits it. Return the last hold, or None."""
        grant = request.grant
        hold = None
        for claim in self.ledger.list_alternatives(grant):
            grant.claim = claim
            if (hold := self._admit(request, count, is_guaranteed)) is None:
                break
        return hold

    def _admit(self, request: GrowthRequest, count: int, is_guaranteed: bool) -> Hold | None:
        """Grant the ranks, by preemption if necessary. Return what prevents that, or None."""
        grant = request.grant
        claim = grant.claim
        account = grant.account
        if not claim.is_preemptible and not self._may_run_unpreemptible(grant, count, is_guaranteed):
            return "reservation"
        is_over_limit = find_exceeded(account.limits, account.used, claim.needs, count) is not None
        if not is_over_limit and self.ledger.grow(grant, request.ranks, is_spare_only=request.is_spare_only):
            return None
        hold: Hold = "limit" if is_over_limit else "capacity"
        if request.is_spare_only or request.ranks > claim.requested_ranks:  # opportunistic ranks never preempt
            return hold
        is_queued = self._policy == "elastic" and claim.is_waiting and not grant.nodes
        may_suspend = request.ranks <= self._approval.sizes.get(claim.job, 0)
        reclaims_backfill = is_queued and claim.ticket is not None
        passes_long_jobs = is_queued and claim.is_short and not is_guaranteed
        rights = is_guaranteed, may_suspend, reclaims_backfill, passes_long_jobs
        # A request cannot succeed where a smaller one of the same kind has failed, so the search is skipped.
        kind = (
            claim.team,
            claim.priority,
            claim.needs,
            claim.yields_to_short_jobs,
            claim.awaits_workers,
            rights,
            is_over_limit,
        )
        if count < self._smallest_refused.get(kind, inf):
            if self._preempt(Preemptor(grant, count, *rights, self._fair_share), request.ranks):
                return None
            self._smallest_refused[kind] = count
        return hold

    def _preempt(self, request: Preemptor, ranks: int) -> bool:
        """Shrink or suspend other jobs so that the preemptor has `ranks` ranks. Return whether it got them."""
        victims = select_victims(request, self._victims, self.ledger.free)
        for victim in victims:
            grant = victim.grant
            # A job that this pass has admitted is not running yet. It needs no suspension, and just keeps waiting.
            if victim.begin == 0 and not grant.claim.is_waiting:
                self._suspend(grant, Reason.of(victim.cause))
                self.suspensions.append(Suspension(request.grant.claim, ranks, grant.claim, request.is_guaranteed))
            elif victim.begin < len(grant.nodes):
                self._revoke(grant, victim.begin)
        return bool(victims) and self.ledger.grow(request.grant, ranks)

    def _suspend(self, grant: Grant, why: Reason) -> None:
        self._revoke(grant, 0)
        grant.suspension = why

    def _revoke(self, grant: Grant, ranks: int) -> None:
        self.ledger.shrink(grant, ranks)
        grant.hold = "capacity"

    def _record_refusal(self, grant: Grant, hold: Hold, *, is_minimum: bool, is_guaranteed: bool) -> None:
        claim = grant.claim
        grant.hold = hold
        is_start_refused = claim.is_waiting and is_minimum
        if not is_start_refused or hold == "reservation":
            return
        self._blocked.append(grant)
        # FIFO keeps the spare capacity idle for the refused job, so that later jobs cannot starve it.
        reserves = self._policy == "fifo" and not is_guaranteed and hold != "limit"
        if reserves and self.ledger.take_nodes(claim.needs, claim.min_ranks, is_spare_only=True):
            self.reserving.append(grant)

    def _may_run_unpreemptible(self, grant: Grant, count: int, is_guaranteed: bool) -> bool:
        """Return whether a job that cannot be suspended leaves the other teams' quotas and earlier jobs unharmed."""
        claim = grant.claim
        if not is_guaranteed and find_exceeded(self._find_unpromised(grant), self._unpreemptible, claim.needs, count):
            return False
        if self._policy == "fifo":
            return True
        head = next((other for other in self._blocked if self._may_delay(grant, other, is_guaranteed)), None)
        if head is None:
            return True
        # The job may backfill only if its `max_runtime` ends it before the blocked job could start.
        return claim.max_seconds is not None and claim.max_seconds <= self._estimate_wait(head)

    def _may_delay(self, grant: Grant, blocked: Grant, is_guaranteed: bool) -> bool:
        """Return whether a job would take what an earlier, refused job waits for."""
        dominant = self.ledger.dominant
        if blocked is grant or blocked.nodes:
            return False
        if dominant[blocked.claim.needs] != dominant[grant.claim.needs]:
            return False
        if blocked.account is grant.account:
            return True
        # Another team's job has no right to this team's quota, and more capacity does not lift its own team's limit.
        return not is_guaranteed and blocked.hold != "limit"

    def _find_unpromised(self, grant: Grant) -> Units:
        """Return the cluster's totals minus the other teams' quotas, for the resources that those quotas name."""
        promised: Counter[str] = Counter()
        for account in self.ledger.accounts.values():
            if account is not grant.account:
                promised.update(account.quota)
        return {
            name: self.ledger.totals[name] - units for name, units in promised.items() if name in self.ledger.totals
        }

    def _estimate_wait(self, head: Grant) -> float:
        """Return the seconds until a blocked job can start, or 0 if that is unknown."""
        if head.claim.job not in self._waits:
            running = [grant.claim for grant in self.ledger.grants.values() if grant.claim.staying]
            limits = {head.claim.team: head.account.limits}
            waits = estimate_waits([head.claim], running, self.ledger.totals, limits, self._now)
            self._waits[head.claim.job] = waits.get(head.claim.job, 0.0)
        return self._waits[head.claim.job]


def _find_head(queue: Iterable[Grant]) -> Grant | None:
    """Return the first job that is still waiting."""
    return next((grant for grant in queue if grant.claim.is_waiting and not grant.nodes), None)


def _is_admissible(grant: Grant, ledger: Ledger) -> bool:
    """Return whether a job has demand that could ever be met. Otherwise record what holds it."""
    claims = ledger.alternatives.get(grant.claim.job)
    claim = max(claims, key=lambda claim: ledger.max_fitting_ranks[claim.needs]) if claims else grant.claim
    grant.claim = claim
    if claim.is_waiting and claim.min_ranks > ledger.max_fitting_ranks[claim.needs]:
        grant.hold = "cluster"
    elif claim.is_waiting and find_exceeded(grant.account.limits, {}, claim.needs, claim.min_ranks):
        grant.hold = "limit"
    return claim.min_ranks > 0 and grant.hold is None


def _group_by_team(grants: Iterable[Grant]) -> dict[str, list[Grant]]:
    queues: defaultdict[str, list[Grant]] = defaultdict(list)
    for grant in grants:
        queues[grant.claim.team].append(grant)
    return dict(queues)


def _select_priorities(queues: Queues, lowest: int, highest: int) -> dict[str, list[Grant]]:
    """Return the jobs in a range of priorities. Above the lowest one, jobs that were refused are left out."""
    return {
        team: [
            grant
            for grant in queue
            if grant.claim.priority == lowest or (lowest < grant.claim.priority <= highest and grant.nodes)
        ]
        for team, queue in queues.items()
    }


def _share_after(request: GrowthRequest) -> float:
    """Return the team's weighted share after a request, or before it if the job already has these ranks.

    A rank therefore moves only if the receiving team's share then stays below the share that the losing team has
    without that rank. This keeps a rank that cannot be divided evenly from moving back and forth.
    """
    grant = request.grant
    if request.ranks <= len(grant.claim.staying):
        return grant.account.borrowed / grant.account.weight - EPSILON  # a tie favors the holder
    return (grant.account.borrowed + (request.ranks - len(grant.nodes)) * grant.cost) / grant.account.weight
