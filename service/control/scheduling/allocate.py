"""Which nodes can take how many ranks of which job?

Pure. The room that no job's rows hold is offered first come, first served. What nobody needs is offered to jobs that
may grow, and what such a job took beyond its own number of ranks is asked back when another job waits. This module must
not decide whether a job starts or grows.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from service.control.scheduling.degraded_layout import fewest
from service.control.scheduling.placement import Room, room_for, room_of
from service.control.spec.sections import UNIT, Resources
from service.control.state.job import Host, Snapshot
from service.control.state.observation import Capacity
from service.control.state.phases import TRAINS, HostState, Phase
from workers.messages.reason import NOTHING, Reason

GIB = 1 << 30
Needs = tuple[tuple[str, float], ...]
MAX_NODES_TOLD = 5
"""The reason of a waiting job tells the free room of this many nodes, the roomiest first."""


@dataclass(frozen=True, slots=True)
class Claim:
    """What a job holds, and what it could use. Nodes are named once for each rank on them."""

    job: str
    resources: Resources
    """What one rank takes."""
    most: int
    """How many new ranks it wants at most."""
    held: tuple[str, ...]
    """The nodes of its hosts."""
    least: int = 0
    """How many ranks it must get to start; 0 once it has started."""
    extra: int = 0
    """By how many more ranks it may grow if nobody else needs the room."""
    lent: tuple[str, ...] = ()
    """The nodes of its ranks beyond its own number, in the order in which they are asked back."""
    leaving: tuple[str, ...] = ()
    """The nodes of hosts that are about to end."""
    lacks: int = 0
    """How many ranks a parked job must get to train again."""
    takes_all: bool = False
    """Whether fewer than `most` new ranks are of no use to it."""
    apart: int = 0
    """With redundancy: a node with so many of its ranks gets another one only if no other node has room. So some node
    besides holds the whole state. Likewise to plan: two nodes measure the way between them. 0: any node."""

    @property
    def staying(self) -> Iterable[str]:
        """The nodes of its hosts that are not about to end."""
        return (Counter(self.held) - Counter(self.leaving)).elements() if self.apart else ()


@dataclass(frozen=True, slots=True)
class Offer:
    """The room that a job may take now."""

    nodes: tuple[str, ...]
    """A node for each new rank that fits."""
    text: Reason
    """What there is too little of."""
    asked_back: int = 0
    """How many of its ranks it must give back, so that a waiting job can start."""


def claim_of(snapshot: Snapshot, now: datetime) -> Claim:
    """Return what a job holds, and how many ranks more it could use now."""
    claim, job = _claim_of(snapshot, now), snapshot.job
    is_apart = job.spec.redundancy or job.spec.goal == "plan"
    return replace(claim, apart=max(0, job.target - job.spec.layout.ranks)) if is_apart else claim


def _claim_of(snapshot: Snapshot, now: datetime) -> Claim:
    job = snapshot.job
    held = tuple(host.node for host in snapshot.hosts)
    is_due = not job.backs_off(now)
    if job.phase is Phase.WAITING and is_due and job.desired_run == "run" and not job.desired_paused:
        return Claim(job.id, job.spec.resources, job.target, held, least=fewest(job))
    gone = {host.number for host in snapshot.hosts if _leaves(snapshot, host)}
    nodes = tuple(host.node for host in snapshot.hosts if host.number not in gone)
    leaving = tuple(host.node for host in snapshot.hosts if host.number in gone)
    if job.phase not in TRAINS:
        return Claim(job.id, job.spec.resources, 0, held, leaving=leaving)
    # For another layout, hosts that it needs besides start beside those that train.
    whole = job.in_whole_layout()
    own = max(job.own, whole.own)
    lent = nodes[own:][::-1]
    is_parked = snapshot.generation is not None and snapshot.generation.parked_at is not None
    lacks = max(0, min(job.target, job.spec.least_ranks) - len(nodes)) if is_parked else 0
    if not is_due:  # it waits after a failure; the room it needs to train again is kept for it
        return Claim(job.id, job.spec.resources, lacks, held, lent=lent, leaving=leaving, lacks=lacks)
    # Ranks that make no whole replica in the layout that Muster chose are of use only if it chooses another one.
    firm = own - own % whole.spec.layout.ranks if job.may_choose_layout else own
    most, top = max(0, firm - len(nodes)), job.spec.most_ranks if job.follows_capacity else own
    extra = max(0, top - max(firm, len(nodes)))
    return Claim(job.id, job.spec.resources, most, held, 0, extra, lent, leaving, lacks, bool(job.spec.script))


def _leaves(snapshot: Snapshot, host: Host) -> bool:
    generations = [item for item in (snapshot.generation, snapshot.next) if item is not None]
    is_asked = bool(host.leaves) or host.state is not HostState.WANTED
    return is_asked or any(host.number in item.leaving for item in generations)


def allocate(claims: Iterable[Claim], capacity: Capacity) -> dict[str, Offer]:
    """Offer room to the claims in their order, each node's room once.

    A job that waits for more room keeps what is free for it, unless even the empty cluster has too little. Parked jobs
    that could train again go first: the room they hold is of no use to anybody, and two of them could wait for each
    other.
    """
    claims = tuple(claims)
    room = room_of(capacity)
    for claim in claims:
        room.take(claim.resources, claim.held)
    texts, keepers = dict[str, Reason](), list[str]()
    told: dict[Needs, list[str]] = {}  # what is free, in words: the same for equal needs, until room is taken
    hopeless = _hopeless(claims, capacity)
    placed = {claim.job: room.place_all(claim.resources, claim.lacks, claim.staying, claim.apart) for claim in claims}
    for claim in claims:
        # Only claims that want more get words: this runs in every turn, and an offer with a new text is a new offer.
        said = list[str]()
        if claim.most:
            needs = _needs(claim.resources)
            told[needs] = told.get(needs) or _in_words(claim, room.free, capacity)
            said = [*told[needs]]
        if claim.job in hopeless:
            said.append(Reason.of("whole_cluster", ranks=hopeless[claim.job]))
        elif keepers and said:
            said.append(Reason.of("kept_for", jobs=", ".join(keepers)))
        texts[claim.job] = Reason.all(said) if said else NOTHING
        if claim.job in hopeless:
            continue
        there = (*claim.staying, *placed[claim.job])
        place = room.place_all if claim.takes_all else room.place
        if more := place(claim.resources, claim.most - len(placed[claim.job]), there, claim.apart):
            placed[claim.job] += more
            told.clear()
        if 0 < len(placed[claim.job]) < claim.least:
            keepers.append(claim.job)
    asked_back = _ask_back(claims, placed, room)
    _place_extra(claims, placed, room)
    return {claim.job: Offer(tuple(placed[claim.job]), texts[claim.job], asked_back[claim.job]) for claim in claims}


def _hopeless(claims: Iterable[Claim], capacity: Capacity) -> dict[str, int]:
    """Return the jobs that could not start even in the empty cluster, with how many of their ranks would fit."""
    most: dict[tuple[Needs, int], int] = {}
    found = dict[str, int]()
    for claim in claims:
        key = (_needs(claim.resources), claim.least)
        if key not in most:
            most[key] = room_for(claim.resources, claim.least, capacity)
        if most[key] < claim.least:
            found[claim.job] = most[key]
    return found


def _place_extra(claims: Sequence[Claim], placed: dict[str, list[str]], room: Room) -> None:
    """Share out the room that nobody needs, one rank per job and round, so that all growing jobs get alike."""
    open_to = {claim.job: claim.extra for claim in claims if claim.extra and len(placed[claim.job]) == claim.most}
    while open_to:
        for claim in claims:
            if claim.job not in open_to:
                continue
            more = room.place(claim.resources, 1, (*claim.staying, *placed[claim.job]), claim.apart)
            placed[claim.job] += more
            open_to[claim.job] -= 1
            if not more or open_to[claim.job] == 0:
                del open_to[claim.job]


def _ask_back(claims: Sequence[Claim], placed: Mapping[str, Sequence[str]], room: Room) -> Counter[str]:
    """Return how many ranks each job must give back so that waiting and parked ones can train, the newest first."""
    asked: Counter[str] = Counter()
    lenders = [claim for claim in reversed(claims) if claim.lent]
    if not lenders:
        return asked
    freed = room.copy()
    for claim in claims:
        freed.give_back(claim.resources, claim.leaving)
    # By needs, the smallest number of ranks that did not fit: later claims find no more room than this one.
    refused: dict[Needs, int] = {}
    for claim in claims:
        needs, short = _needs(claim.resources), max(claim.least, claim.lacks) - len(placed[claim.job])
        if short <= 0 or short >= refused.get(needs, short + 1):
            continue
        more = _returns(claim.resources, short, lenders, asked, freed.copy())
        if more is None:
            refused[needs] = short
        else:
            asked += more
    return asked


def _returns(
    resources: Resources, short: int, lenders: Sequence[Claim], asked: Mapping[str, int], trial: Room
) -> Counter[str] | None:
    """Return how many more ranks each lender must give back so that `short` ranks fit; None if all are too few."""
    more: Counter[str] = Counter()
    short -= len(trial.place(resources, short))
    for lender in lenders:
        for node in lender.lent[asked.get(lender.job, 0) :]:
            if short <= 0:
                return more
            trial.give_back(lender.resources, [node])
            more[lender.job] += 1
            short -= len(trial.place(resources, short))
    return more if short <= 0 else None


def _needs(resources: Resources) -> Needs:
    """Return the resources of one rank as a dict's key."""
    return tuple(resources.wanted().items())


def _in_words(claim: Claim, free: Mapping[str, Mapping[str, int]], capacity: Capacity) -> list[str]:
    """Return what a rank needs, and what the nodes have of that."""
    wanted = claim.resources.wanted()
    names = {node.id: node.name for node in capacity.nodes}
    roomiest = sorted(free, key=lambda node: (-min((free[node].get(name, 0) for name in wanted), default=0), node))
    rooms = [
        f"{names[node]} {amounts({name: max(0, free[node].get(name, 0)) / UNIT for name in wanted})}"
        for node in roomiest[:MAX_NODES_TOLD]
    ]
    if len(roomiest) > MAX_NODES_TOLD:
        rooms.append(Reason.of("less_elsewhere", count=len(roomiest) - MAX_NODES_TOLD))
    closed = [
        Reason.of("closed_node", node=node.name, why=node.closed)
        for node in capacity.nodes if node.is_alive and node.closed
    ][:MAX_NODES_TOLD]  # fmt: skip
    nowhere = Reason.of("no_other_node" if closed else "no_node")
    said = [f"{{{amounts(wanted)}}}", Reason.of("free", rooms=rooms or [nowhere])]
    return [*said, Reason.of("closed", nodes=closed)] if closed else said


def amounts(resources: Mapping[str, float]) -> str:
    """Return resources in words."""
    told = {
        name: f"{amount / GIB:.3g} GiB" if name == "memory" else f"{amount:g}" for name, amount in resources.items()
    }
    return ", ".join(f"{name.lower()} {text}" for name, text in told.items()) or "nothing"
