"""Admission of the jobs' requested ranks against team limits and the maximum number of workers.

Jobs are served in the scheduler's tiers: first within quota, then by priority, and all minimum sizes of a tier before
its requested sizes. The queue order, the quota test and the head selection are the scheduler's own functions. Ranks
beyond a job's request are never counted. Ranks beyond a team's quota are, since the scheduler admits them as borrowed.

Admission is repeated, not taken from the scheduler. The scheduler's offers describe the current nodes, and on an empty
cluster every job is too large.

A blocked gang gets workers only if it could use them. It is packed as if later jobs were suspended and earlier ones
shrunk. Otherwise an urgent job could never preempt on a cluster smaller than itself, or new workers would idle behind a
long job.

If only ranks within a quota counted, the team `default`, which has none, could never start a job on an empty cluster.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from math import inf
from typing import Literal

from service.control.provisioning.fleet import Bin, Fleet, Packing, count_ranks, subtract
from service.control.scheduling.admission import add_usage, find_exceeded, order_running_first, select_guaranteed
from service.control.scheduling.claims import Claim
from service.control.scheduling.ordering import PastShares, has_passed, order_claims, select_new_heads, yields_to
from service.control.scheduling.placement import Needs, to_units
from service.control.scheduling.utility import scaling_of
from service.control.state.teams import SchedulerConfig

Bottleneck = Literal["workers", "limit", "maximum", "cluster"]
"""Why a job lacks ranks: workers are starting, its team's limit, other jobs fill the maximum, or it can never fit."""


def occupy_nodes(claims: Iterable[Claim], bins: Mapping[str, Bin]) -> None:
    """Put each job's requested ranks on the nodes where they run."""
    for claim in claims:
        for node, ranks in Counter(claim.staying[: claim.requested_ranks]).items():
            if (item := bins.get(node)) is not None:
                item.jobs.append((claim, ranks))
                item.is_needed = True
                subtract(item.free, claim.needs, ranks)


class Admission:
    """Packs the missing ranks of all jobs into `fleet`. `largest` is the empty cluster that may grow to its maximum."""

    def __init__(
        self, fleet: Fleet, largest: Fleet, config: SchedulerConfig, alternatives: Mapping[str, Sequence[Claim]]
    ) -> None:
        self._fleet = fleet
        self._largest = largest
        self._config = config
        self._alternatives = alternatives
        self._bins = {item.node: item for item in fleet.bins}
        self._quotas = {name: to_units(team.quota) for name, team in config.teams.items()}
        self._limits = {name: to_units(team.limits) for name, team in config.teams.items()}
        self._used: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._unserved: defaultdict[tuple[str, int], Counter[str]] = defaultdict(Counter)
        """The running, requested ranks that `_used` does not include yet, by team and priority."""
        self._guaranteed: set[str] = set()
        self._fits_ever: dict[tuple[Needs, int], bool] = {}
        self._too_many: dict[Needs, int] = {}
        """Minimum sizes that are known not to fit."""
        self.bottlenecks: dict[str, Bottleneck] = {}
        self.heads: set[str] = set()
        """Jobs at the head of their queue that have no ticket."""

    def run(self, claims: Iterable[Claim], past: PastShares) -> None:
        """Serve all jobs."""
        queue = order_claims((claim for claim in claims if claim.min_ranks), self._config, past)
        for team in {claim.team for claim in queue if self._quotas.get(claim.team)}:
            team_claims = (claim for claim in queue if claim.team == team and self._can_ever_fit(claim))
            self._guaranteed |= select_guaranteed(team_claims, self._quotas[team], {})
        queue.sort(key=lambda claim: claim.job not in self._guaranteed)
        for claim in queue:
            ranks = min(claim.requested_ranks, len(claim.staying))
            add_usage(self._unserved[claim.team, claim.priority], claim.needs, ranks)
        for claim in filter(_is_immovable, queue):
            self._keep_minimum(claim)
        tiers = groupby(queue, key=lambda claim: (claim.job in self._guaranteed, claim.priority))
        for _, tier in tiers:
            ordered = order_running_first(list(tier), self._is_backfill)
            # All minimum sizes of a tier are admitted before any requested size.
            admitted = [self._admit_minimum(claim) for claim in ordered]
            for claim in filter(None, admitted):
                self._admit_request(claim)
        held = (claim for claim in queue if self.bottlenecks.get(claim.job) in ("workers", "limit", "maximum"))
        self.heads = select_new_heads(claim for claim in held if claim.is_waiting)

    def _is_backfill(self, running: Claim, head: Claim) -> bool:
        """Return whether the head of a queue can reclaim a running job's capacity."""
        return self._config.policy == "elastic" and has_passed(running, head) and not yields_to(head, running)

    def _keep_minimum(self, claim: Claim) -> None:
        nodes = claim.staying[: claim.min_ranks]
        self._charge_running(claim, len(nodes))
        for node in nodes:
            if node in self._bins:
                subtract(self._bins[node].reclaimable, claim.needs, 1)

    def _charge_running(self, claim: Claim, ranks: int) -> None:
        add_usage(self._used[claim.team], claim.needs, ranks)
        add_usage(self._unserved[claim.team, claim.priority], claim.needs, -ranks)

    def _admit_minimum(self, claim: Claim) -> Claim | None:
        """Admit a job's minimum size as a whole. Return its claim in the chosen numeric class, or None."""
        if not _is_immovable(claim):
            self._keep_minimum(claim)
        missing = claim.min_ranks - len(claim.staying)
        if missing <= 0:
            return claim
        if not self._can_ever_fit(claim):
            self.bottlenecks[claim.job] = "cluster"
            return None
        if find_exceeded(self._limits.get(claim.team, {}), self._used[claim.team], claim.needs, missing):
            self.bottlenecks[claim.job] = "limit"
            return None
        options = [(option, packing) for option in self._list_options(claim) if (packing := self._pack(option))]
        if not options:
            self.bottlenecks[claim.job] = "maximum"
            return None
        chosen, packing = min(options, key=lambda option: _count_new_workers(option[1]))
        self._commit(chosen, packing, is_minimum=True)
        add_usage(self._used[chosen.team], chosen.needs, chosen.min_ranks - len(chosen.staying))
        return chosen

    def _pack(self, claim: Claim) -> Packing:
        """Pack a whole gang or nothing. At the maximum, it gets the workers with which it can preempt others."""
        ranks = claim.min_ranks - len(claim.staying) + self._count_headroom(claim)
        if ranks < self._too_many.get(claim.needs, inf):
            for may_reclaim in (False, True):
                packing = self._fleet.pack(claim.needs, ranks, may_reclaim=may_reclaim)
                if count_ranks(packing) == ranks:
                    return packing
            self._too_many[claim.needs] = ranks
        return []

    def _count_headroom(self, claim: Claim) -> int:
        """Return the other teams' idle quota in ranks. A job that cannot be suspended must leave that much free."""
        if claim.is_preemptible or not claim.is_waiting or claim.job in self._guaranteed:
            return 0
        others = [(quota, self._used[team]) for team, quota in self._quotas.items() if team != claim.team]
        headroom = 0
        for name, units in claim.needs:
            idle = sum(max(0, quota.get(name, 0) - used[name]) for quota, used in others)
            headroom = max(headroom, (idle + units - 1) // units)  # rounded up; bytes are too large for a float
        return headroom

    def _admit_request(self, claim: Claim) -> None:
        """Admit as much of a job's requested size as its limit and the maximum allow."""
        have = max(claim.min_ranks, min(claim.requested_ranks, len(claim.staying)))
        used = self._used[claim.team]
        self._charge_running(claim, have - claim.min_ranks)
        if have >= claim.requested_ranks:
            return
        # Growth takes no part of the limit from running jobs of the same priority.
        limits = self._limits.get(claim.team, {})
        taken = used + self._unserved[claim.team, claim.priority]
        allowed = [(limits[name] - taken[name]) // units for name, units in claim.needs if name in limits]
        wanted = min([self._get_useful_size(claim) - have, *allowed])
        if wanted <= 0:
            return
        size = have + count_ranks(self._fleet.pack(claim.needs, wanted))
        if claim.is_script and claim.staying:
            size = size if size == claim.requested_ranks else have
        elif not claim.uses_partial_replica:
            size -= size % claim.replica
        if size > have:
            self._commit(claim, self._fleet.pack(claim.needs, size - have), is_minimum=False)
            add_usage(used, claim.needs, size - have)

    def _get_useful_size(self, claim: Claim) -> int:
        """Return the requested size, unless the elastic policy would leave some of these ranks unused."""
        if claim.curve is None or not claim.curve.is_settled:
            return claim.requested_ranks
        scaling = scaling_of(claim, self._fleet.count_per_node(claim.needs))
        if scaling is None:
            return claim.requested_ranks
        if scaling.is_confined or scaling.is_often_rescaled:
            return max(ranks for ranks, _ in scaling.options if ranks <= claim.requested_ranks)
        return claim.requested_ranks

    def _commit(self, claim: Claim, packing: Packing, *, is_minimum: bool) -> None:
        self._fleet.commit(packing, claim.needs, is_minimum=is_minimum)
        waits_for_these_ranks = is_minimum or not claim.is_waiting
        if waits_for_these_ranks and _count_new_workers(packing):
            self.bottlenecks[claim.job] = "workers"

    def _list_options(self, claim: Claim) -> Sequence[Claim]:
        return self._alternatives.get(claim.job, (claim,))

    def _can_ever_fit(self, claim: Claim) -> bool:
        if len(claim.staying) >= claim.min_ranks:
            return True
        shapes = [(option.needs, option.min_ranks) for option in self._list_options(claim)]
        for needs, ranks in shapes:
            if (needs, ranks) not in self._fits_ever:
                self._fits_ever[needs, ranks] = count_ranks(self._largest.pack(needs, ranks)) == ranks
        return any(self._fits_ever[shape] for shape in shapes)


def _is_immovable(claim: Claim) -> bool:
    return bool(claim.staying) and not claim.is_suspendable


def _count_new_workers(packing: Packing) -> int:
    return sum(not item.node for item, _ in packing)
