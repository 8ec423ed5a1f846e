"""One scheduling pass: a pure function from all jobs' claims to their offers.

Each pass computes the whole allocation again from the committed rows, so no quota can leak. It orders the jobs
(ordering.py), grants ranks (granting.py, with admission.py and preemption.py) and assigns them to nodes
(assignment.py). A job is offered only capacity that no rank occupies, so a new rank starts after its predecessor exits.

A pass distinguishes four views of the capacity:

- empty: the cluster without any ranks.
- free: the capacity that the pass has not granted. Running ranks above their job's minimum size may occupy it.
- spare: the free capacity that can be granted without displacing a running rank.
- idle: the capacity that no rank occupies now, not even one that is about to exit.

Because no grant is remembered, shrinking needs no rule of its own. Suppose a job has grown into an idle cluster, and
another team submits one within its quota. The next pass starts the first job at its minimum size, grants the second one
its request, and gives the first what remains. The difference to the running ranks is the shrink. Only if minimum sizes
do not fit together does preemption.py suspend a job.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

from service.control.scheduling.admission import add_usage, find_exceeded
from service.control.scheduling.assignment import Assignment, assign_nodes
from service.control.scheduling.claims import Claim, Offer
from service.control.scheduling.constraints import Upgrade
from service.control.scheduling.estimates import estimate_waits
from service.control.scheduling.granting import Approval, Rounds
from service.control.scheduling.ledger import Grant, Hold, Ledger
from service.control.scheduling.lookahead import grant_without_cycles
from service.control.scheduling.ordering import PastUsage, select_new_heads
from service.control.scheduling.placement import VIRTUAL_PREFIX, FreeCapacity, to_units
from service.control.scheduling.preparation import AllocationProblem
from service.control.scheduling.shortage import Shortages
from service.control.state.observation import Capacity
from service.control.state.teams import SchedulerConfig
from workers.common.collector import pause_collector
from workers.common.messages.reason import NOTHING, Reason, in_ranks


@dataclass(frozen=True, slots=True)
class Allocation:
    """The result of a pass."""

    offers: Mapping[str, Offer]
    queue: Sequence[tuple[Claim, Hold]]
    """The jobs that cannot start now, in the order in which they are considered."""


@pause_collector()
def allocate(
    claims: Iterable[Claim],
    capacity: Capacity,
    config: SchedulerConfig,
    past: PastUsage | None = None,
    now: float = 0,
    *,
    approval: Approval | None = None,
) -> Allocation:
    """Divide the capacity among the claims. `now` is a Unix time.

    Without the `approval` of an earlier review, the pass reviews its suspensions itself, which takes longer.
    """
    problem = AllocationProblem(claims, capacity, config, past or {}, now)
    rounds = grant_without_cycles(problem) if approval is None else problem.run_rounds(problem.claims, approval)
    rounds.explain_shortages()
    ledger = rounds.ledger
    idle = problem.empty.copy()
    for claim in problem.claims:
        # Exiting ranks count too. The ledger may have granted their capacity, but they still hold memory and devices.
        if occupied := claim.staying + claim.leaving:
            idle.take(claim.needs, occupied)
    plans = assign_nodes(ledger, idle, config.policy)
    launches = _select_launches(ledger, plans, idle.copy())
    shortages = Shortages(ledger, idle, capacity, rounds.reserving)
    classes = problem.binding.classes
    offers = {
        plan.grant.claim.job: _build_offer(plan, nodes, shortages, classes.get(plan.grant.claim.job, ""))
        for plan, nodes in zip(plans, launches, strict=True)
    }
    offers |= _build_empty_offers(rounds, shortages)
    if (move := select_move(ledger, problem.binding.upgrades)) is not None:
        moving_job, release = move
        offers[moving_job] = replace(offers[moving_job], next_release=release)
    waiting = rounds.considered | {job: grant for job, grant in ledger.grants.items() if grant.claim.is_waiting}
    queue = [(grant.claim, grant.hold or "capacity") for job, grant in waiting.items() if not offers[job].nodes]
    return Allocation(offers, queue)


def estimate_queue(
    allocation: Allocation, claims: Iterable[Claim], capacity: Capacity, config: SchedulerConfig, now: float
) -> dict[str, float]:
    """Return the estimated seconds until each queued job starts, where they are known."""
    empty = FreeCapacity(capacity)
    offers = allocation.offers
    running = [claim for claim in claims if claim.staying and not offers[claim.job].suspends]
    limits = {name: to_units(team.limits) for name, team in config.teams.items()}
    totals = {
        name: empty.total(name)
        for name in {name for claim, _ in allocation.queue for name, _ in claim.needs}
        if not name.startswith(VIRTUAL_PREFIX)
    }
    waits: dict[str, float] = {}
    # A team's limit delays no other team, so the jobs that it holds queue separately. The others have the key None.
    queues: defaultdict[str | None, list[Claim]] = defaultdict(list)
    for claim, hold in allocation.queue:
        if hold == "release":
            waits[claim.job] = 0.0
        elif hold != "cluster" and not find_exceeded(limits.get(claim.team, {}), {}, claim.needs, claim.min_ranks):
            queues[claim.team if hold == "limit" else None].append(claim)
    for team, waiting in queues.items():
        waits |= estimate_waits(waiting, running, totals, {} if team is None else limits, now)
    return waits


def _select_launches(ledger: Ledger, plans: Sequence[Assignment], idle: FreeCapacity) -> list[tuple[str, ...]]:
    """Return the nodes of each job's new ranks that can start now. A waiting job starts all of its ranks at once."""
    used: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for grant in ledger.grants.values():
        if not grant.account.limits:
            continue
        if occupied := len(grant.claim.staying) + len(grant.claim.leaving):
            add_usage(used[grant.claim.team], grant.claim.needs, occupied)
    return [_reserve_idle_nodes(plan, idle, used[plan.grant.claim.team]) if plan.new else () for plan in plans]


def _reserve_idle_nodes(plan: Assignment, idle: FreeCapacity, used: Counter[str]) -> tuple[str, ...]:
    """Return the nodes of the new ranks that fit both the idle capacity and the team's limit, and reserve them."""
    grant = plan.grant
    needs = grant.claim.needs
    nodes: list[str] = []
    allowed = len(plan.new)
    while allowed and find_exceeded(grant.account.limits, used, needs, allowed):
        allowed -= 1
    for node, ranks in groupby(plan.new):
        wanted = min(len(list(ranks)), allowed - len(nodes))
        nodes += [node] * idle.take_up_to(needs, idle.index[node], wanted)
    if grant.account.limits:
        add_usage(used, needs, len(nodes))
    if len(nodes) == len(plan.new):
        return tuple(nodes)
    grant.hold = "release"
    # The nodes stay reserved even if the job cannot start yet. Otherwise later jobs could take each one that frees up.
    return () if grant.claim.is_waiting else tuple(nodes)


def _build_empty_offers(rounds: Rounds, shortages: Shortages) -> dict[str, Offer]:
    """Return the offers of the jobs that neither have nor get ranks. Thousands of them share a few objects."""
    considered = rounds.considered
    refused = [grant.claim for job, grant in rounds.ledger.grants.items() if job in considered and not grant.nodes]
    heads = select_new_heads(refused)
    shared: dict[tuple[int, bool, bool], Offer] = {}
    offers: dict[str, Offer] = {}
    for job, grant in rounds.ledger.grants.items():
        if not (grant.nodes or grant.claim.staying):
            text = shortages.describe(grant) if grant.claim.requested_ranks else NOTHING
            is_sized = grant.claim.curve is not None
            is_head = job in heads
            key = id(text), is_sized, is_head
            if key not in shared:
                shared[key] = Offer((), text, is_sized=is_sized, is_head=is_head)
            offers[job] = shared[key]
    return offers


def _build_offer(plan: Assignment, nodes: tuple[str, ...], shortages: Shortages, node_class: str) -> Offer:
    grant = plan.grant
    claim = grant.claim
    if grant.suspension is not None:
        return Offer((), NOTHING, why=grant.suspension, suspends=True, node_class=node_class)
    # Only jobs with demand get a description, since a changed description triggers the job's reconciliation.
    text = shortages.describe(grant) if len(claim.staying) < claim.requested_ranks else NOTHING
    released: tuple[int, ...] = ()
    why = NOTHING
    if len(plan.kept) < len(claim.staying):
        kept = set(plan.kept)
        why = _explain_release(plan)
        released = tuple(host for index, host in enumerate(claim.hosts) if index not in kept)
    if claim.bundle > 1:
        nodes = tuple(node for node in nodes for _ in range(claim.bundle))
    ranks = len(grant.nodes) * claim.bundle
    is_sized = claim.curve is not None
    return Offer(nodes, text, ranks, is_sized, released, why, node_class=node_class)


def _explain_release(plan: Assignment) -> Reason:
    grant = plan.grant
    claim = grant.claim
    ranks = in_ranks(len(claim.staying) - len(plan.kept))
    if _has_best_size(grant) and len(grant.nodes) < len(claim.staying):
        return Reason.of("released_for_speed", ranks=ranks)
    if plan.new:
        return Reason.of("moved_to_one_node" if plan.is_consolidated else "moved_for_others", ranks=ranks)
    if grant.hold == "limit":
        return Reason.of("released_for_limit", ranks=ranks, team=claim.team)
    return Reason.of("asked_back", ranks=ranks)


def _has_best_size(grant: Grant) -> bool:
    """Return whether a job has the largest size that speeds it up, and would not use more ranks if they were free."""
    if (scaling := grant.scaling) is None:
        return False
    wants_no_more = scaling.is_confined or len(grant.nodes) >= grant.claim.requested_ranks
    return wants_no_more and len(grant.nodes) >= scaling.options[-1][0]


def select_move(ledger: Ledger, upgrades: Mapping[str, Sequence[Upgrade]]) -> tuple[str, str] | None:
    """Return the first job in queue order that gains from a move, and its next release.

    No job moves while another restarts or moves, because both would count on the same capacity.

    A job never starts on an older release than it has trained with, so it moves at most once per release. It moves only
    into spare capacity, on which it can restart at once.
    """
    if not upgrades or any(grant.claim.is_restarting for grant in ledger.grants.values()):
        return None
    for job, grant in ledger.grants.items():
        for upgrade in upgrades.get(job, ()):
            if _gains_ranks(ledger, grant, upgrade):
                return job, upgrade.release
    return None


def _gains_ranks(ledger: Ledger, grant: Grant, upgrade: Upgrade) -> bool:
    """Return whether a job can restart on a newer release with more replicas than its own release can hold."""
    claim = grant.claim
    if not grant.nodes or grant.hold not in (None, "capacity"):
        return False
    wanted = claim.max_ranks if grant.hold == "capacity" else claim.requested_ranks
    if_staying = len(grant.nodes) + ledger.spare.count(claim.needs)
    # The job's own ranks are on nodes of the newer release if that was installed in place.
    freed = sum(node in upgrade.nodes and node in ledger.spare.index for node in grant.nodes)
    if_moving = min(wanted, freed + ledger.spare.count(upgrade.claim.needs) * upgrade.claim.bundle)
    starts_with_minimum = claim.usual_min_ranks is not None and not claim.uses_partial_replica
    next_size = (if_staying // claim.replica + 1) * claim.replica
    needed = max(next_size, claim.min_ranks if starts_with_minimum else claim.requested_ranks)
    exceeded = find_exceeded(grant.account.limits, grant.account.used, claim.needs, needed - len(grant.nodes))
    return if_moving >= needed and exceeded is None
