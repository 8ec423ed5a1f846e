"""Assignment of the granted ranks to nodes.

Granting proves only that the rank counts fit. This step places them again, so that current ranks stay where they are,
new ranks start on idle capacity, and communication-heavy jobs get one node. If that fails because capacity is
fragmented, the placement from granting applies, which may move ranks.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import filterfalse

import numpy as np

from service.control.scheduling.ledger import Grant, Ledger
from service.control.scheduling.placement import FreeCapacity, pack_ranks, spread_ranks
from service.control.state.teams import Policy


@dataclass(slots=True)
class Assignment:
    """The nodes of one job."""

    grant: Grant
    kept: list[int] = field(default_factory=list)
    """Indexes into `claim.staying`."""
    new: list[str] = field(default_factory=list)
    is_consolidated: bool = False
    """Whether the job was given one node."""

    @property
    def missing(self) -> int:
        """The number of granted ranks that have no node yet."""
        return len(self.grant.nodes) - len(self.kept) - len(self.new)


def assign_nodes(ledger: Ledger, idle: FreeCapacity, policy: Policy) -> list[Assignment]:
    """Return the nodes of each job that has or gets ranks, in the order in which the jobs get the idle capacity."""
    free = ledger.empty.copy()
    idle = idle.copy()
    plans = [Assignment(grant) for grant in ledger.grants.values() if grant.nodes or grant.claim.staying]
    # Jobs below their minimum size come first, since they cannot wait for a release. Large ranks are harder to place.
    plans.sort(key=lambda plan: (not 0 < len(plan.grant.claim.staying) < plan.grant.claim.least, -plan.grant.cost))
    granted = [plan for plan in plans if plan.grant.nodes]
    for plan in granted:
        claim = plan.grant.claim
        plan.kept += range(min(claim.least, len(claim.staying)))
        free.take(claim.needs, claim.staying[: claim.least])
    for plan in filter(_stays_in_place, granted):
        _keep_ranks(plan, free)
    for plan in _select_communication_heavy(granted):
        _consolidate(plan, free, idle)
    for plan in filterfalse(_stays_in_place, granted):
        _keep_ranks(plan, free)
    if all(_place_new_ranks(plan, free, idle, policy) for plan in granted if plan.missing):
        return plans
    return [_adopt_granted_nodes(plan.grant) for plan in plans]


def _stays_in_place(plan: Assignment) -> bool:
    """Return whether a job's ranks stay in place, even if another job would be faster on their node."""
    scaling = plan.grant.scaling
    return scaling is not None and scaling.is_often_rescaled and len(plan.grant.nodes) not in scaling.one_node_sizes


def _select_communication_heavy(plans: Sequence[Assignment]) -> list[Assignment]:
    """Return the jobs that are faster on one node, starting with those that need the fewest moves."""
    heavy = [
        plan for plan in plans if plan.grant.scaling and len(plan.grant.nodes) in plan.grant.scaling.one_node_sizes
    ]
    return sorted(heavy, key=lambda plan: len(plan.grant.nodes) - max(Counter(plan.grant.claim.staying).values()))


def _consolidate(plan: Assignment, free: FreeCapacity, idle: FreeCapacity) -> None:
    """Give a job the node that needs the fewest moves, if one has the capacity.

    The job's minimum size stays in place to hold the state. It follows in a later pass, when the other ranks train.
    """
    claim = plan.grant.claim
    size = len(plan.grant.nodes)
    fitting = free.count_by_node(claim.needs)
    score = idle.count_by_node(claim.needs).clip(max=size)
    minimum = Counter(claim.staying[: claim.least])
    for node, ranks in Counter(claim.staying).items():
        if (at := free.index.get(node)) is not None:
            fitting[at] += minimum[node]
            score[at] += ranks * (size + 1)
    if not (fitting >= size).any():
        return
    node = free.nodes[int(np.where(fitting >= size, score, -1).argmax())]
    if claim.joining and any(other != node for other in claim.staying[-claim.joining :]):
        return  # moving ranks that are still starting could repeat forever
    there = [at for at in range(claim.least, len(claim.staying)) if claim.staying[at] == node][: plan.missing]
    free.take(claim.needs, [node] * plan.missing)
    plan.kept += there
    plan.new = [node] * plan.missing
    plan.is_consolidated = True
    idle.take(claim.needs, plan.new)


def _keep_ranks(plan: Assignment, free: FreeCapacity) -> None:
    claim = plan.grant.claim
    missing = plan.missing
    for at in range(claim.least, len(claim.staying)):
        if missing and free.take_if_free(claim.needs, claim.staying[at]):
            plan.kept.append(at)
            missing -= 1


def _place_new_ranks(plan: Assignment, free: FreeCapacity, idle: FreeCapacity, policy: Policy) -> bool:
    """Place the missing ranks, on idle capacity if it suffices. Return whether they fit."""
    claim = plan.grant.claim
    count = plan.missing
    there = [claim.staying[at] for at in plan.kept]
    for capacity in (idle, free):
        if policy == "fifo" or claim.apart:
            plan.new = spread_ranks(capacity, claim.needs, count, there, claim.apart)
        else:
            plan.new = pack_ranks(capacity, claim.needs, count, there)
        if len(plan.new) == count:
            free.take(claim.needs, plan.new)
            idle.take(claim.needs, plan.new)
            return True
    return False


def _adopt_granted_nodes(grant: Grant) -> Assignment:
    new = [node for node, at in zip(grant.nodes, grant.kept, strict=True) if at < 0]
    return Assignment(grant, [at for at in grant.kept if at >= 0], new)
