"""Model of a rank that holds half of the network, and can receive messages that peers sent before dying.

It uses the real rules of `workers.rank.membership.regroup`. Generations are planned elsewhere.
"""

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from tests.regroup.membership import Membership, is_closed, is_whole, put
from tests.regroup.search import Wrong
from workers.common.errors import DivergenceError
from workers.common.wire.headers import Header
from workers.rank.membership.regroup import (
    Continue,
    LeaveFor,
    count_committed_steps,
    decide_next_action,
    find_partial_step,
    find_start,
    find_stats_source,
)

MESH_POSITIONS = (0, 1, 0, 1)
"""Which half of the network each of the first hosts holds."""
NEWCOMER = len(MESH_POSITIONS)


class Rank(NamedTuple):
    """One rank. `stage` is the exchange in which it waits.

    The stages outside ACTIVE are 'idle' (no generation yet), 'parked', 'gone' (left gracefully), 'dead' and 'done'.
    """

    stage: str = "idle"
    generation: int = 0
    number: int = 0
    applied: int = -1
    plan: int = 0
    verdict: int = 0
    """The generation for which it leaves after this step, 0 for none."""
    is_summed: bool = False
    """Whether it holds the reduced gradients of the next step, which it may still have to apply."""
    sources: tuple[int, ...] = ()
    """The hosts from which it copies its half."""
    has_stats: bool = False
    """Whether it has applied its latest step itself, and so knows the gradient norm of both halves."""


class Note(NamedTuple):
    """A rank's message in one exchange of one generation."""

    generation: int
    number: int
    sender: int
    applied: int
    plan: int
    is_summed: bool
    has_stats: bool


class World(NamedTuple):
    """The global state. `plans`: members and leavers by generation. `in_flight`: undelivered (generation, host)."""

    ranks: tuple[Rank, ...]
    mesh_positions: tuple[int, ...]
    plans: tuple[Membership, ...]
    in_flight: frozenset[tuple[int, int]]
    notes: frozenset[Note]
    committed: int = 0
    lived: int = 1
    """The newest generation in which a rank has trained."""
    deaths: int = 1
    joins: int = 0
    """Number of ranks that may still join."""
    steps: int = 2


def begin(deaths: int, joins: int, steps: int) -> World:
    """Return the initial state: four ranks, each with its half of the state and the first plan."""
    hosts = tuple(range(NEWCOMER))
    ranks = (*(Rank(applied=0) for _ in hosts), Rank())
    in_flight = frozenset((1, host) for host in hosts)
    return World(
        ranks, (*MESH_POSITIONS, -1), ((hosts, ()),), in_flight, frozenset(), deaths=deaths, joins=joins, steps=steps
    )


def send(world: World, host: int) -> World:
    """Send this exchange's header."""
    rank = world.ranks[host]
    note = Note(rank.generation, rank.number, host, rank.applied, rank.plan, rank.is_summed, rank.has_stats)
    return world._replace(notes=world.notes | {note})


@cache
def header_of(note: Note) -> Header:
    """Return the header of a message, as ranks read it."""
    state = b"%d" % note.applied
    stats_of = note.applied - 1 if note.has_stats else -1
    return Header(note.applied, note.applied, note.plan, False, state, (), is_summed=note.is_summed, stats_of=stats_of)


def column(world: World, host: int) -> tuple[int, ...]:
    """The members of a rank's generation that hold the same half."""
    members = world.plans[world.ranks[host].generation - 1][0]
    return tuple(member for member in members if world.mesh_positions[member] == world.mesh_positions[host])


def advance(world: World, host: int) -> Iterator[tuple[str, World]]:
    """Let a rank complete its exchange or detect a lost peer, whose last message may or may not have arrived."""
    rank = world.ranks[host]
    match rank.stage:
        case "gather":
            peers = column(world, host)
        case "copy":
            peers = rank.sources
        case _:
            peers = world.plans[rank.generation - 1][0]
    sent = {note.sender: note for note in world.notes if note[:2] == (rank.generation, rank.number)}
    if all(peer in sent for peer in peers):
        yield f"host {host} completes {rank.stage}", complete(world, host, [header_of(sent[peer]) for peer in peers])
    if any(is_closed(world, peer, rank.generation) for peer in peers):
        yield f"host {host} lost a peer", put(world, host, stage="parked")


def complete(world: World, host: int, headers: list[Header]) -> World:  # noqa: C901 - one exchange after another
    """Apply the trainer's transition after an exchange."""
    rank = world.ranks[host]
    match rank.stage:
        case "form":
            return go(world, host, "compare")
        case "compare" if (step := find_partial_step(tuple(headers))) is not None:
            if rank.is_summed and step == rank.applied and find_stats_source(headers, step) is not None:
                world = put(world, host, applied=step + 1, is_summed=False, has_stats=True)
            return go(world, host, "compare again")
        case "compare" | "compare again":
            return start(put(world, host, is_summed=False), host, headers)
        case "copy":
            step = max(world.ranks[peer].applied for peer in rank.sources)
            return go(put(world, host, applied=step, has_stats=False), host, "confirm")
        case "confirm":
            if len({header.applied for header in headers}) > 1:
                raise Wrong("a member is behind after the copy")
            return train(world, host)
        case "collect":
            after = commit(world, count_committed_steps(headers), rank.generation)
            match decide_next_action(rank.generation, headers):
                case LeaveFor(generation):
                    after = put(after, host, verdict=generation)
                case Continue():
                    pass
            return go(after, host, "gather")
        case "gather":
            return go(put(world, host, is_summed=True), host, "agree")
        case "agree":
            after = put(world, host, applied=rank.applied + 1, is_summed=False, has_stats=True)
            return go(after, host, "leave") if rank.verdict else train(after, host)
        case "leave":
            return put(world, host, stage="parked")
        case _:
            return put(world, host, stage="done")


def start(world: World, host: int, headers: list[Header]) -> World:
    """Choose the state from which the generation starts, and copy this rank's half of it if it has another one."""
    rank = world.ranks[host]
    members = world.plans[rank.generation - 1][0]
    places = [members.index(member) for member in column(world, host)]
    try:
        found = find_start(headers, places)
    except DivergenceError as error:
        raise Wrong(f"generation {rank.generation}: {error}") from error
    if found.step < world.committed and is_whole(world, rank.generation):
        raise Wrong(f"generation {rank.generation} starts at {found.step}, {world.committed} was committed")
    if all(header.applied == found.step for header in headers):
        return train(world, host)
    after = go(world, host, "copy")
    if members.index(host) in found.receivers:
        return put(after, host, sources=tuple(members[place] for place in found.sources))
    return go(after, host, "confirm")


def train(world: World, host: int) -> World:
    """Begin the next step, or end the job after the last one."""
    rank = world.ranks[host]
    after = world._replace(lived=max(world.lived, rank.generation))
    return go(after, host, "collect" if rank.applied < world.steps else "finish")


def go(world: World, host: int, stage: str) -> World:
    """Begin the next exchange."""
    return send(put(world, host, stage=stage, number=world.ranks[host].number + 1), host)


def commit(world: World, step: int, generation: int) -> World:
    """Record a step that a rank reports as applied by all members. It must never be repeated."""
    if any(
        world.ranks[host].applied < step and world.ranks[host].generation == generation
        for host in world.plans[generation - 1][0]
        if world.ranks[host].stage != "dead"
    ):
        raise Wrong(f"step {step} is said to be committed, and a member has not applied it")
    return world._replace(committed=max(world.committed, step))
