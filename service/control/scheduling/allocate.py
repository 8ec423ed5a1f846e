"""FIFO capacity allocation with borrowing and reclamation.

Free capacity is offered first to parked jobs that can resume with it, then to jobs in order. A job that would not fit
in the empty cluster is skipped. Autoscaling jobs may borrow the remainder, and borrowed ranks are reclaimed when
another job is waiting. Each job's own decision determines whether it uses its offer.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from service.control.scheduling.degraded_layout import min_ranks
from service.control.scheduling.placement import FreeCapacity, count_fitting_ranks, total_capacity
from service.control.state.job import TRAINS, Host, HostState, Phase, Snapshot
from service.control.state.observation import Capacity
from workers.messages.reason import NOTHING, Reason
from workers.spec.model import UNIT, Resources

GIB = 1 << 30
Needs = tuple[tuple[str, float], ...]
MAX_NODES_LISTED = 5
"""Maximum number of nodes listed in a waiting job's status, in descending order of free capacity."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A job's current allocation and demand. Node tuples have one entry per rank."""

    job: str
    resources: Resources
    """Resources per rank."""
    most: int
    """Maximum number of new ranks requested."""
    held: tuple[str, ...]
    """The nodes of its hosts."""
    least: int = 0
    """Minimum number of ranks required to start; 0 once the job has started."""
    extra: int = 0
    """Number of additional ranks that the job may borrow from idle capacity."""
    lent: tuple[str, ...] = ()
    """Nodes of the borrowed ranks, in reclamation order."""
    leaving: tuple[str, ...] = ()
    """The nodes of hosts that are about to end."""
    lacks: int = 0
    """Number of ranks that a parked job needs to resume."""
    takes_all: bool = False
    """Whether the job needs all `most` ranks at once (gang scheduling)."""
    apart: int = 0
    """Soft anti-affinity: the preferred maximum number of ranks per node; 0 for no limit.

    Redundant jobs use it to keep the full state on other nodes, and planning jobs to measure the inter-node link.
    """

    @property
    def staying(self) -> Iterable[str]:
        """The nodes of its hosts that are not about to end."""
        return (Counter(self.held) - Counter(self.leaving)).elements() if self.apart else ()


@dataclass(frozen=True, slots=True)
class Offer:
    """The capacity currently offered to a job."""

    nodes: tuple[str, ...]
    """A node for each new rank that fits."""
    text: Reason
    """Description of the missing capacity."""
    asked_back: int = 0
    """Number of borrowed ranks that the job must release for a waiting job."""


def claim_of(snapshot: Snapshot, now: datetime) -> Claim:
    """Return a job's current allocation and demand."""
    claim, job = _claim_of(snapshot, now), snapshot.job
    is_apart = job.spec.redundancy or job.spec.goal == "plan"
    return replace(claim, apart=max(0, job.target - job.spec.layout.ranks)) if is_apart else claim


def _claim_of(snapshot: Snapshot, now: datetime) -> Claim:
    job = snapshot.job
    held = tuple(host.node for host in snapshot.hosts)
    is_due = not job.is_in_backoff(now)
    if job.phase is Phase.WAITING and is_due and job.desired_run == "run" and not job.desired_paused:
        return Claim(job.id, job.spec.resources, job.target, held, least=min_ranks(job))
    gone = {host.number for host in snapshot.hosts if _leaves(snapshot, host)}
    nodes = tuple(host.node for host in snapshot.hosts if host.number not in gone)
    leaving = tuple(host.node for host in snapshot.hosts if host.number in gone)
    if job.phase not in TRAINS:
        return Claim(job.id, job.spec.resources, 0, held, leaving=leaving)
    # The additional hosts of a layout change start while the current ones are still training.
    whole = job.in_full_layout()
    own = max(job.own, whole.own)
    lent = nodes[own:][::-1]
    is_parked = snapshot.generation is not None and snapshot.generation.parked_at is not None
    lacks = max(0, min(job.target, job.spec.least_ranks) - len(nodes)) if is_parked else 0
    if not is_due:  # during backoff, reserve the capacity that the job needs to resume
        return Claim(job.id, job.spec.resources, lacks, held, lent=lent, leaving=leaving, lacks=lacks)
    # With an automatic layout, ranks beyond the last full replica are useful only after a layout change.
    firm = own - own % whole.spec.layout.ranks if job.may_choose_layout else own
    most, top = max(0, firm - len(nodes)), job.spec.most_ranks if job.is_autoscaled else own
    extra = max(0, top - max(firm, len(nodes)))
    return Claim(job.id, job.spec.resources, most, held, 0, extra, lent, leaving, lacks, bool(job.spec.script))


def _leaves(snapshot: Snapshot, host: Host) -> bool:
    generations = [item for item in (snapshot.generation, snapshot.next) if item is not None]
    is_asked = bool(host.leaves) or host.state is not HostState.WANTED
    return is_asked or any(host.number in item.leaving for item in generations)


def allocate(claims: Iterable[Claim], capacity: Capacity) -> dict[str, Offer]:
    """Offer disjoint capacity to the claims, in order.

    A waiting job reserves the free capacity, unless it would not fit even in an empty cluster. Parked jobs that can
    resume go first, because their allocation is idle and two of them could deadlock.
    """
    claims = tuple(claims)
    available = total_capacity(capacity)
    for claim in claims:
        available.take(claim.resources, claim.held)
    texts, reserving = dict[str, Reason](), list[str]()
    cached_messages: dict[Needs, list[str]] = {}  # free capacity messages, cached until capacity is taken
    infeasible = _find_infeasible(claims, capacity)
    placed = {
        claim.job: available.place_all(claim.resources, claim.lacks, claim.staying, claim.apart) for claim in claims
    }
    for claim in claims:
        # Describe capacity only for claims with demand: this is a hot path, and a changed text makes a new offer.
        messages = list[str]()
        if claim.most:
            needs = _needs(claim.resources)
            cached_messages[needs] = cached_messages.get(needs) or _describe_capacity(claim, available.free, capacity)
            messages = [*cached_messages[needs]]
        if claim.job in infeasible:
            messages.append(Reason.of("whole_cluster", ranks=infeasible[claim.job]))
        elif reserving and messages:
            messages.append(Reason.of("kept_for", jobs=", ".join(reserving)))
        texts[claim.job] = Reason.all(messages) if messages else NOTHING
        if claim.job in infeasible:
            continue
        there = (*claim.staying, *placed[claim.job])
        place = available.place_all if claim.takes_all else available.place
        if more := place(claim.resources, claim.most - len(placed[claim.job]), there, claim.apart):
            placed[claim.job] += more
            cached_messages.clear()
        if 0 < len(placed[claim.job]) < claim.least:
            reserving.append(claim.job)
    asked_back = _reclaim(claims, placed, available)
    _place_extra(claims, placed, available)
    return {claim.job: Offer(tuple(placed[claim.job]), texts[claim.job], asked_back[claim.job]) for claim in claims}


def _find_infeasible(claims: Iterable[Claim], capacity: Capacity) -> dict[str, int]:
    """Return the jobs that could not start even in the empty cluster, with how many of their ranks would fit."""
    most: dict[tuple[Needs, int], int] = {}
    infeasible = dict[str, int]()
    for claim in claims:
        key = (_needs(claim.resources), claim.least)
        if key not in most:
            most[key] = count_fitting_ranks(claim.resources, claim.least, capacity)
        if most[key] < claim.least:
            infeasible[claim.job] = most[key]
    return infeasible


def _place_extra(claims: Sequence[Claim], placed: dict[str, list[str]], available: FreeCapacity) -> None:
    """Distribute idle capacity round-robin among the autoscaling jobs."""
    open_to = {claim.job: claim.extra for claim in claims if claim.extra and len(placed[claim.job]) == claim.most}
    while open_to:
        for claim in claims:
            if claim.job not in open_to:
                continue
            more = available.place(claim.resources, 1, (*claim.staying, *placed[claim.job]), claim.apart)
            placed[claim.job] += more
            open_to[claim.job] -= 1
            if not more or open_to[claim.job] == 0:
                del open_to[claim.job]


def _reclaim(claims: Sequence[Claim], placed: Mapping[str, Sequence[str]], available: FreeCapacity) -> Counter[str]:
    """Return the number of ranks to reclaim from each job for waiting and parked jobs, newest borrower first."""
    asked: Counter[str] = Counter()
    lenders = [claim for claim in reversed(claims) if claim.lent]
    if not lenders:
        return asked
    freed = available.copy()
    for claim in claims:
        freed.release_ranks(claim.resources, claim.leaving)
    # The smallest rank count that did not fit, per resource shape. Later claims cannot find more capacity.
    refused: dict[Needs, int] = {}
    for claim in claims:
        needs, short = _needs(claim.resources), max(claim.least, claim.lacks) - len(placed[claim.job])
        if short <= 0 or short >= refused.get(needs, short + 1):
            continue
        more = _select_reclaimed(claim.resources, short, lenders, asked, freed.copy())
        if more is None:
            refused[needs] = short
        else:
            asked += more
    return asked


def _select_reclaimed(
    resources: Resources, short: int, lenders: Sequence[Claim], asked: Mapping[str, int], trial: FreeCapacity
) -> Counter[str] | None:
    """Return the additional ranks to reclaim per job so that `short` ranks fit, or None if that is impossible."""
    more: Counter[str] = Counter()
    short -= len(trial.place(resources, short))
    for lender in lenders:
        for node in lender.lent[asked.get(lender.job, 0) :]:
            if short <= 0:
                return more
            trial.release_ranks(lender.resources, [node])
            more[lender.job] += 1
            short -= len(trial.place(resources, short))
    return more if short <= 0 else None


def _needs(resources: Resources) -> Needs:
    """Return the resources per rank as a hashable key."""
    return tuple(resources.wanted().items())


def _describe_capacity(claim: Claim, free: Mapping[str, Mapping[str, int]], capacity: Capacity) -> list[str]:
    """Describe the resources per rank and the matching free capacity of the nodes."""
    wanted = claim.resources.wanted()
    names = {node.id: node.name for node in capacity.nodes}
    most_free = sorted(free, key=lambda node: (-min((free[node].get(name, 0) for name in wanted), default=0), node))
    descriptions = [
        f"{names[node]} {amounts({name: max(0, free[node].get(name, 0)) / UNIT for name in wanted})}"
        for node in most_free[:MAX_NODES_LISTED]
    ]
    if len(most_free) > MAX_NODES_LISTED:
        descriptions.append(Reason.of("less_elsewhere", count=len(most_free) - MAX_NODES_LISTED))
    closed = [
        Reason.of("closed_node", node=node.name, why=node.closed)
        for node in capacity.nodes if node.is_alive and node.closed
    ][:MAX_NODES_LISTED]  # fmt: skip
    nowhere = Reason.of("no_other_node" if closed else "no_node")
    messages = [f"{{{amounts(wanted)}}}", Reason.of("free", rooms=descriptions or [nowhere])]
    return [*messages, Reason.of("closed", nodes=closed)] if closed else messages


def amounts(resources: Mapping[str, float]) -> str:
    """Format resource amounts for display."""
    formatted = {
        name: f"{amount / GIB:.3g} GiB" if name == "memory" else f"{amount:g}" for name, amount in resources.items()
    }
    return ", ".join(f"{name.lower()} {text}" for name, text in formatted.items()) or "nothing"
