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

from service.control.scheduling.claims import Claim
from service.control.scheduling.ledger import Grant, Ledger
from service.control.scheduling.placement import MAX_UNITS, FreeCapacity, pack_ranks, spread_ranks
from service.control.state.teams import Policy


@dataclass(slots=True)
class Assignment:
    """The nodes of one job."""

    grant: Grant
    kept: list[int] = field(default_factory=list)
    """The current ranks that stay on their nodes, as indexes into `claim.staying`."""
    new: list[str] = field(default_factory=list)
    """The node of each rank that must be started."""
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
    plans.sort(key=_placement_order)
    granted = [plan for plan in plans if plan.grant.nodes]
    for plan in granted:
        claim = plan.grant.claim
        plan.kept += range(min(claim.min_ranks, len(claim.staying)))
        free.take(claim.needs, claim.staying[: claim.min_ranks])
    for plan in filter(_stays_in_place, granted):
        _keep_ranks(plan, free)
    for plan in _select_communication_heavy(granted):
        _consolidate(plan, free, idle)
    for plan in filterfalse(_stays_in_place, granted):
        _keep_ranks(plan, free)
    if all(_place_new_ranks(plan, free, idle, policy) for plan in granted if plan.missing):
        return plans
    return [_adopt_granted_nodes(plan.grant) for plan in plans]


def _placement_order(plan: Assignment) -> tuple[bool, float]:
    """Return the sort key of a job.

    Running jobs below their minimum size come first, since they cannot wait for a release. Then large ranks precede
    small ones, since they are harder to place.
    """
    claim = plan.grant.claim
    is_below_minimum = 0 < len(claim.staying) < claim.min_ranks
    return not is_below_minimum, -plan.grant.cost


def _stays_in_place(plan: Assignment) -> bool:
    """Return whether a job's ranks stay in place, even if another job would be faster on their node."""
    scaling = plan.grant.scaling
    if scaling is None:
        return False
    return scaling.is_often_rescaled and len(plan.grant.nodes) not in scaling.one_node_sizes


def _select_communication_heavy(plans: Sequence[Assignment]) -> list[Assignment]:
    """Return the jobs that are faster on one node, starting with those that need the fewest moves."""
    heavy = [
        plan for plan in plans if plan.grant.scaling and len(plan.grant.nodes) in plan.grant.scaling.one_node_sizes
    ]
    return sorted(heavy, key=_count_moves_to_one_node)


def _count_moves_to_one_node(plan: Assignment) -> int:
    most_on_one_node = max(Counter(plan.grant.claim.staying).values())
    return len(plan.grant.nodes) - most_on_one_node


def _consolidate(plan: Assignment, free: FreeCapacity, idle: FreeCapacity) -> None:
    """Give a job the node that needs the fewest moves, if one has the capacity.

    The job's minimum size stays in place to hold the state. A later pass moves it, once the other ranks train.
    """
    claim = plan.grant.claim
    size = len(plan.grant.nodes)
    fitting = free.count_by_node(claim.needs)
    score = idle.count_by_node(claim.needs).clip(max=size)
    minimum = Counter(claim.staying[: claim.min_ranks])
    for node, ranks in Counter(claim.staying).items():
        if (index := free.index.get(node)) is not None:
            fitting[index] += minimum[node]
            score[index] += ranks * (size + 1)  # one rank that need not move outweighs any idle capacity
    if not (fitting >= size).any():
        return
    node = free.nodes[int(np.where(fitting >= size, score, -1).argmax())]
    if claim.joining and any(other != node for other in claim.staying[-claim.joining :]):
        return  # moving ranks that are still starting could repeat forever
    on_node = [index for index in range(claim.min_ranks, len(claim.staying)) if claim.staying[index] == node]
    free.take(claim.needs, [node] * plan.missing)
    plan.kept += on_node[: plan.missing]
    plan.new = [node] * plan.missing
    plan.is_consolidated = True
    idle.take(claim.needs, plan.new)


def _keep_ranks(plan: Assignment, free: FreeCapacity) -> None:
    """Keep the current ranks above the minimum size on their nodes, as far as they are granted and still fit."""
    claim = plan.grant.claim
    missing = plan.missing
    for index in range(claim.min_ranks, len(claim.staying)):
        if missing and free.take_if_free(claim.needs, claim.staying[index]):
            plan.kept.append(index)
            missing -= 1


def _choose_nodes(
    claim: Claim, capacity: FreeCapacity, count: int, current_nodes: Sequence[str], policy: Policy, group: int
) -> list[str]:
    """Return the nodes of up to `count` more ranks, which are placed `group` at a time."""
    needs = tuple((name, min(MAX_UNITS, units * group)) for name, units in claim.needs)
    if policy == "fifo" or claim.preferred_ranks_per_node:
        preferred = claim.preferred_ranks_per_node // group
        nodes = spread_ranks(capacity, needs, count // group, sorted(current_nodes)[::group], preferred)
    else:
        nodes = pack_ranks(capacity, needs, count // group, current_nodes)
    return [node for node in nodes for _ in range(group)]


def _place_new_ranks(plan: Assignment, free: FreeCapacity, idle: FreeCapacity, policy: Policy) -> bool:
    """Place the missing ranks, on idle capacity if it suffices. Return whether they fit."""
    claim = plan.grant.claim
    count = plan.missing
    current_nodes = [claim.staying[index] for index in plan.kept]
    for capacity in (idle, free):
        plan.new = _choose_nodes(claim, capacity, count, current_nodes, policy, claim.group)
        if len(plan.new) < count and claim.group > 1:
            plan.new = _choose_nodes(claim, capacity, count, current_nodes, policy, 1)
        if len(plan.new) == count:
            free.take(claim.needs, plan.new)
            idle.take(claim.needs, plan.new)
            return True
    return False


def _adopt_granted_nodes(grant: Grant) -> Assignment:
    """Return the placement that granting found. It always fits, but may move ranks."""
    new = [node for node, index in zip(grant.nodes, grant.kept, strict=True) if index < 0]
    return Assignment(grant, [index for index in grant.kept if index >= 0], new)
