"""The bookkeeping of one scheduling pass: granted ranks, free capacity and team usage.

A pass starts with only the minimum size of each running job. Its other ranks are available until they are granted
again, so jobs are shrunk before any is suspended.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from typing import Literal

from service.control.scheduling.admission import Units, add_usage
from service.control.scheduling.claims import Claim
from service.control.scheduling.placement import VIRTUAL_PREFIX, FreeCapacity, Needs
from service.control.scheduling.utility import UtilityCurve, scaling_of
from workers.common.messages.reason import Reason

Hold = Literal["capacity", "fragmentation", "limit", "cluster", "reservation", "release", "backoff"]
"""What keeps a job waiting.

- capacity: other jobs use the capacity.
- fragmentation: the free capacity suffices in total, but not on single nodes.
- limit: the job would exceed its team's limit.
- cluster: the job does not fit even the empty cluster.
- reservation: the job cannot be suspended, and would take another team's quota or delay an earlier job.
- release: the job has been granted capacity on which other ranks have not exited yet.
- backoff: the job waits for a retry.
"""


@dataclass(slots=True)
class Account:
    """A team's entitlement and usage."""

    quota: Units
    limits: Units
    weight: float
    used: Counter[str] = field(default_factory=Counter)
    """Resources of all granted ranks. They are counted only for a team with limits."""
    quota_used: Counter[str] = field(default_factory=Counter)
    """Resources of the granted ranks that the quota covers."""
    borrowed: float = 0.0
    """Sum of the dominant shares of the ranks that the quota does not cover."""

    @property
    def share(self) -> float:
        """The borrowed capacity per unit of weight, which fair sharing equalizes."""
        return self.borrowed / self.weight


@dataclass(slots=True)
class Grant:
    """What a job has been granted so far."""

    claim: Claim
    account: Account
    cost: float
    """The largest fraction of any of the cluster's resources that one rank needs (dominant share)."""
    nodes: list[str] = field(default_factory=list)
    """The node of each granted rank, so its length is the granted rank count."""
    kept: list[int] = field(default_factory=list)
    """For each node, the index in `claim.staying` of the rank that is kept there, or -1 for a new rank."""
    guaranteed: int = 0
    """Number of ranks that the team's quota covers."""
    hold: Hold | None = None
    """Why the latest request was refused."""
    suspension: Reason | None = None
    """Why the running job must be suspended."""
    scaling: UtilityCurve | None = None
    """Set once the job has ranks, if the elastic policy sizes it."""


class Ledger:
    """Granted and free capacity."""

    def __init__(
        self,
        empty: FreeCapacity,
        claims: Sequence[Claim],
        accounts: Mapping[str, Account],
        alternatives: Mapping[str, Sequence[Claim]],
    ) -> None:
        self.empty = empty
        self.accounts = accounts
        self.alternatives = alternatives
        shapes = {claim.needs for claim in chain(claims, *alternatives.values())}
        self.totals = {name: empty.total(name) for name in {name for needs in shapes for name, _ in needs}}
        self.max_fitting_ranks = {needs: empty.count(needs) for needs in shapes}
        """The number of ranks that fit in the empty cluster."""
        self.per_node = {needs: int(empty.count_by_node(needs).max(initial=0)) for needs in shapes}
        """The number of ranks that fit on the largest node."""
        shares = {needs: _find_dominant_share(needs, self.totals) for needs in shapes}
        self.dominant = {needs: name for needs, (_, name) in shares.items()}
        """The resource of which a rank needs the largest fraction."""
        self._too_many: dict[Needs, int] = {}
        """The smallest number of new ranks that is known not to fit the free capacity."""
        self.free = empty.copy()
        """Capacity that is not granted."""
        self.spare = empty.copy()
        """Capacity that is neither granted nor used by a current rank."""
        self.grants = {claim.job: Grant(claim, accounts[claim.team], shares[claim.needs][0]) for claim in claims}
        for grant in self.grants.values():
            if grant.claim.staying:
                self._keep_minimum(grant)

    def _keep_minimum(self, grant: Grant) -> None:
        claim = grant.claim
        grant.scaling = scaling_of(claim, self.per_node[claim.needs])
        grant.nodes += claim.staying[: claim.min_ranks]
        grant.kept += range(len(grant.nodes))
        # `free` loses only the minimum size, and `spare` all running ranks. The difference is the capacity that other
        # jobs can get by shrinking this one.
        self.free.take(claim.needs, grant.nodes)
        self.spare.take(claim.needs, claim.staying)
        self._charge(grant, len(grant.nodes))

    def grow(self, grant: Grant, ranks: int, *, is_spare_only: bool = False) -> bool:
        """Grow a grant to `ranks` ranks, and return whether they fit. If they do not, the grant stays as it was.

        The job's current ranks are granted again before any new rank is.
        """
        claim = grant.claim
        before = len(grant.nodes)
        missing = ranks - before
        first_ungranted = max(grant.kept) + 1 if before else 0
        is_all_new = first_ungranted >= len(claim.staying) and not is_spare_only
        if is_all_new and missing >= self._too_many.get(claim.needs, inf):
            return False
        for index, node in enumerate(claim.staying[first_ungranted:], first_ungranted):
            if not missing:
                break
            if self.free.take_if_free(claim.needs, node):
                grant.nodes.append(node)
                grant.kept.append(index)
                missing -= 1
        if missing:
            new = self.take_nodes(claim.needs, missing, is_spare_only=is_spare_only)
            grant.nodes += new
            grant.kept += [-1] * len(new)
            if len(new) < missing:
                if is_all_new:
                    self._too_many[claim.needs] = len(new) + 1
                self._release(grant, before)
                return False
        self._charge(grant, ranks - before)
        if not before:
            grant.scaling = scaling_of(claim, self.per_node[claim.needs])
        return True

    def list_alternatives(self, grant: Grant) -> list[Claim]:
        """Return a waiting job's claims in the classes that can hold it, starting with the most available class."""

        def availability(claim: Claim) -> tuple[bool, int, int]:
            free = self.free.count(claim.needs)
            spare = self.spare.count(claim.needs)
            return free >= claim.min_ranks, min(spare, claim.max_ranks), min(free, claim.max_ranks)

        claims = [
            claim
            for claim in self.alternatives[grant.claim.job]
            if self.max_fitting_ranks[claim.needs] >= claim.min_ranks
        ]
        return sorted(claims, key=availability, reverse=True)

    def take_nodes(self, needs: Needs, count: int, *, is_spare_only: bool) -> list[str]:
        """Reserve capacity for up to `count` new ranks, if possible without displacing current ones."""
        if spare := self.spare.take_first_fits(needs, count):
            self.free.take(needs, spare)
        if len(spare) == count or is_spare_only:
            return spare
        if displacing := self.free.take_first_fits(needs, count - len(spare)):
            self.spare.take(needs, displacing)
        return spare + displacing

    def shrink(self, grant: Grant, ranks: int) -> None:
        """Revoke the ranks beyond `ranks`."""
        self.guarantee(grant, min(grant.guaranteed, ranks))
        self._charge(grant, ranks - len(grant.nodes))
        self._release(grant, ranks)
        # A failed request rules out larger ones only while the free capacity does not grow.
        self._too_many.clear()

    def guarantee(self, grant: Grant, ranks: int) -> None:
        """Set how many of the granted ranks the quota covers."""
        grant.account.borrowed -= (ranks - grant.guaranteed) * grant.cost
        add_usage(grant.account.quota_used, grant.claim.needs, ranks - grant.guaranteed)
        grant.guaranteed = ranks

    def _release(self, grant: Grant, ranks: int) -> None:
        if revoked := grant.nodes[ranks:]:
            self.free.release(grant.claim.needs, revoked)
            # Only new ranks return to `spare`. A running rank occupies its node even after its grant is revoked.
            if new := [node for node, index in zip(revoked, grant.kept[ranks:], strict=True) if index < 0]:
                self.spare.release(grant.claim.needs, new)
            del grant.nodes[ranks:], grant.kept[ranks:]

    def _charge(self, grant: Grant, ranks: int) -> None:
        grant.account.borrowed += ranks * grant.cost
        if grant.account.limits:
            add_usage(grant.account.used, grant.claim.needs, ranks)


def _find_dominant_share(needs: Needs, totals: Units) -> tuple[float, str]:
    """Return a rank's dominant share and its resource. The share divides utilities, so it is never 0."""
    real = ((name, units) for name, units in needs if not name.startswith(VIRTUAL_PREFIX))
    shares = ((units / (totals[name] or units), name) for name, units in real)
    return max(shares, default=(1e-9, ""))
