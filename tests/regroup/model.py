"""Exhaustive model checking of the regroup protocol.

Ranks step, rendezvous and synchronize state by the real rules of `workers.rank.membership.regroup`. The model covers
message loss, rank death at every message, a failed link between healthy ranks, and one optional membership change.
`python -m tests.regroup.model --deaths 2 --changes 0` exceeds the test's bounds; adding a change takes over ten
minutes.
"""

import sys
from collections.abc import Iterator
from itertools import combinations
from typing import NamedTuple

from tests.regroup.membership import (
    ACTIVE,
    MAX_PLANS,
    Membership,
    is_closed,
    is_whole,
    put,
    receive_plan,
    tidy,
    with_plan,
)
from tests.regroup.search import Wrong, run, search
from workers.common.wire.headers import Header
from workers.rank.membership.regroup import Continue, LeaveFor, count_committed_steps, decide_next_action, find_start

RANKS = 3
NEWCOMER = 3
"""The host that may join; hosts 0 to 2 train from the beginning."""


class Note(NamedTuple):
    """A rank's broadcast in one exchange of one generation."""

    generation: int
    number: int
    sender: int
    applied: int
    plan: int
    is_cut: bool = False
    """Sent by an end of the cut link: it does not reach the other end."""


class Rank(NamedTuple):
    """One rank. `stage` is the exchange in which it waits.

    The exchanges are 'form', 'compare', 'copy', 'confirm', 'collect', 'gather', 'leave' and 'finish'. The other stages
    are 'idle' (no generation yet), 'parked', 'gone' (left gracefully), 'dead' and 'done'.
    """

    stage: str = "idle"
    generation: int = 0
    number: int = 0
    applied: int = -1
    plan: int = 0
    verdict: int = 0
    """The generation for which it leaves after this step, 0 for none."""


class World(NamedTuple):
    """The global state. `plans`: members and leavers by generation. `in_flight`: undelivered (generation, host)."""

    ranks: tuple[Rank, ...]
    plans: tuple[Membership, ...]
    in_flight: frozenset[tuple[int, int]]
    notes: frozenset[Note]
    committed: int = 0
    by: int = 0
    """The generation that committed the highest step."""
    deaths: int = 0
    changes: int = 0
    steps: int = 2
    """Steps until the job is done."""
    cuts: int = 0
    cut: tuple[int, ...] = ()
    """The two hosts that cannot reach each other any more."""
    formed: int = 0
    """The newest generation that the controller has seen formed: one that never forms leaves members out."""


def begin(deaths: int, changes: int, steps: int, cuts: int) -> World:
    """Return the initial state: three ranks with the state and the first plan, and one rank that is ready to join."""
    ranks = tuple(Rank(applied=0 if host != NEWCOMER else -1) for host in range(RANKS + 1))
    first = (tuple(range(RANKS)), ())
    return World(
        ranks,
        (first,),
        frozenset((1, host) for host in range(RANKS)),
        frozenset(),
        deaths=deaths,
        changes=changes,
        steps=steps,
        cuts=cuts,
    )


def following(world: World) -> Iterator[tuple[str, World]]:
    """Generate each successor state with its event. Environment events start with '!'."""
    for generation, host in world.in_flight:
        yield f"host {host} receives plan {generation}", receive_plan(world, generation, host)
    for host, rank in enumerate(world.ranks):
        if rank.stage in ACTIVE:
            yield from advance(world, host)
        elif rank.stage in ("idle", "parked") and rank.plan > rank.generation:
            yield f"host {host} forms {rank.plan}", enter(world, host)
    yield from planned(world)
    if world.deaths:
        for host, rank in enumerate(world.ranks):
            if rank.stage in ACTIVE or rank.stage in ("parked", "idle"):
                yield f"! host {host} dies", put(world._replace(deaths=world.deaths - 1), host, stage="dead")
    if world.cuts:
        for pair in combinations(range(RANKS), 2):
            yield f"! the link {pair} is cut", world._replace(cuts=world.cuts - 1, cut=pair)


def enter(world: World, host: int) -> World:
    """Let a rank adopt its latest plan: it joins that generation, or leaves gracefully."""
    rank = world.ranks[host]
    hosts, _ = world.plans[rank.plan - 1]
    if host not in hosts:
        return put(world, host, stage="gone", generation=rank.plan)
    after = put(world, host, stage="form", generation=rank.plan, number=0, verdict=0)
    return send(after, host)


def send(world: World, host: int) -> World:
    """Send this exchange's header to all members."""
    rank = world.ranks[host]
    note = Note(rank.generation, rank.number, host, rank.applied, rank.plan, host in world.cut)
    return world._replace(notes=world.notes | {note})


def advance(world: World, host: int) -> Iterator[tuple[str, World]]:
    """Let a rank complete its exchange or detect a lost peer, whose last message may or may not have arrived."""
    rank = world.ranks[host]
    hosts = world.plans[rank.generation - 1][0]
    sent = {
        note.sender: note
        for note in world.notes
        if note[:2] == (rank.generation, rank.number)
        and not (note.is_cut and note.sender != host and host in world.cut)
    }
    if all(peer in sent for peer in hosts):
        yield f"host {host} completes {rank.stage}", complete(world, host, [header_of(sent[peer]) for peer in hosts])
    cut = next((peer for peer in hosts if peer != host and {host, peer} == {*world.cut}), None)
    gone = next((peer for peer in hosts if is_closed(world, peer, rank.generation)), cut)
    if gone is not None:
        yield f"host {host} lost {gone}", put(world, host, stage="parked")


def header_of(note: Note) -> Header:
    """Return the header of a message, as ranks read it."""
    return Header(note.applied, note.applied, note.plan, False, str(note.applied).encode(), ())


def complete(world: World, host: int, headers: list[Header]) -> World:  # noqa: C901 - one exchange after another
    """Apply the transition after an exchange, by the rules of workers.rank.membership.regroup."""
    rank = world.ranks[host]
    match rank.stage:
        case "form":
            return go(world, host, "compare")
        case "compare":
            start = find_start(headers)
            if start.step < world.committed and is_whole(world, rank.generation):
                raise Wrong(f"generation {rank.generation} starts at {start.step}, {world.committed} was committed")
            after = world._replace(formed=max(world.formed, rank.generation))
            return go(after, host, "copy" if start.receivers else first_stage(world, rank.applied), at=start.step)
        case "copy":
            step = max(header.applied for header in headers)
            return go(put(world, host, applied=step), host, "confirm")
        case "confirm":
            if find_start(headers).receivers:
                raise Wrong("a member is behind after the copy")
            return commit(go(world, host, first_stage(world, rank.applied)), host)
        case "collect":
            after = commit(world, host, count_committed_steps(headers))
            match decide_next_action(rank.generation, headers):
                case LeaveFor(generation):
                    after = put(after, host, verdict=generation)
                case Continue():
                    pass
            return go(after, host, "gather")
        case "gather":
            step = rank.applied + 1
            if step <= world.committed and world.by != rank.generation and is_whole(world, rank.generation):
                raise Wrong(f"generation {rank.generation} redoes step {step}, which {world.by} committed")
            after = commit(put(world, host, applied=step), host)
            return go(after, host, "leave" if rank.verdict else first_stage(world, step))
        case "leave":
            return put(world, host, stage="parked")
        case _:
            return put(world, host, stage="done")


def first_stage(world: World, applied: int) -> str:
    """Return the next exchange, given the number of applied steps."""
    return "collect" if applied < world.steps else "finish"


def go(world: World, host: int, stage: str, at: int | None = None) -> World:
    """Begin the next exchange. A state that all hold already counts as committed."""
    rank = world.ranks[host]
    after = send(put(world, host, stage=stage, number=rank.number + 1), host)
    return after if at is None or stage == "copy" else commit(after, host)


def commit(world: World, host: int, known: int | None = None) -> World:
    """Note the highest step that all members of the rank's generation hold."""
    generation = world.ranks[host].generation
    members = world.plans[generation - 1][0]
    ranks = [world.ranks[member] for member in members]
    if known is not None and known > max(rank.applied for rank in ranks):
        raise Wrong("a step is said to be committed that nobody has applied")
    if not all(rank.generation == generation for rank in ranks):
        return world
    step = min(rank.applied for rank in ranks)
    return world._replace(committed=step, by=generation) if step > world.committed else world


def planned(world: World) -> Iterator[tuple[str, World]]:
    """Generate the controller's moves: a plan without the lost ranks if needed, and one optional change."""
    hosts, leaving = world.plans[-1]
    ranks = world.ranks
    if any(rank.stage == "done" for rank in ranks):
        return
    alive = tuple(host for host in hosts if ranks[host].stage != "dead")
    # The leavers of an abandoned plan leave with the next one.
    still = tuple(host for host in leaving if ranks[host].stage not in ("dead", "gone"))
    holders = [host for host in alive if ranks[host].applied >= 0]
    is_broken = len(alive) < len(hosts) or any(
        ranks[host].stage == "parked" and ranks[host].generation == len(world.plans) for host in alive
    )
    if is_broken and holders:
        if len(world.plans) > MAX_PLANS:
            raise Wrong("one generation after another, and no end")
        if world.formed < len(world.plans) and {*world.cut} & {*alive} == {*world.cut}:
            apart = {*world.cut[1:]}
            alive = tuple(host for host in alive if host not in apart)
        yield "plan without the lost", with_plan(world, alive, still)
    if world.changes and holders:
        after = world._replace(changes=world.changes - 1)
        if NEWCOMER not in hosts and ranks[NEWCOMER].stage == "idle":
            yield "! plan a growth", with_plan(after, (*alive, NEWCOMER), still)
        for host in alive:
            rest = tuple(other for other in alive if other != host)
            if any(ranks[other].applied >= 0 for other in rest):
                yield f"! plan without {host}, as wished", with_plan(after, rest, (*still, host))


def is_over(world: World) -> bool:
    """Return whether the state is terminal: the job is done, or no state holder is left."""
    hosts = world.plans[-1][0]
    if any(rank.stage == "done" for rank in world.ranks):
        return True
    return not any(world.ranks[host].applied >= 0 and world.ranks[host].stage != "dead" for host in hosts)


def renamed(world: World, names: tuple[int, ...]) -> World:
    """The same world with host h called names[h]."""
    ranks = [world.ranks[0]] * len(names)
    for host, name in enumerate(names):
        ranks[name] = world.ranks[host]
    plans = tuple(
        (tuple(sorted(names[host] for host in hosts)), tuple(sorted(names[host] for host in leaving)))
        for hosts, leaving in world.plans
    )
    return world._replace(
        ranks=tuple(ranks),
        plans=plans,
        in_flight=frozenset((generation, names[host]) for generation, host in world.in_flight),
        notes=frozenset(note._replace(sender=names[note.sender]) for note in world.notes),
        cut=tuple(sorted(names[host] for host in world.cut)),
    )


def canonical(world: World) -> World:
    """Return a canonical state under renaming of initially identical hosts (symmetry reduction)."""
    marks = []
    for host in range(RANKS):
        in_flight = sorted(generation for generation, other in world.in_flight if other == host)
        notes = sorted(note._replace(sender=0) for note in world.notes if note.sender == host)
        marks.append(
            (
                world.ranks[host],
                host in world.cut,
                in_flight,
                notes,
                [(host in hosts, host in leaving) for hosts, leaving in world.plans],
            )
        )
    order = sorted(range(RANKS), key=marks.__getitem__)
    if order == list(range(RANKS)):
        return world
    names = [0] * RANKS
    for name, host in enumerate(order):
        names[host] = name
    return renamed(world, (*names, NEWCOMER))


def explore(deaths: int, changes: int, steps: int = 2, cuts: int = 0) -> int:
    """Visit every state; return how many."""

    def after(world: World) -> Iterator[tuple[str, World]]:
        return ((what, canonical(tidy(found))) for what, found in following(world))

    return search(canonical(begin(deaths, changes, steps, cuts)), after, is_over)


if __name__ == "__main__":
    sys.exit(run(__doc__, explore, deaths=1, changes=1, steps=1, cuts=0))
