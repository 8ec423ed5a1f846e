"""Plan delivery and peer loss, shared by the regroup models.

It needs a world with `ranks`, `plans`, `in_flight` and `notes`, and is independent of the exchange protocol.
"""

from functools import cache
from typing import Any, TypeVar

from workers.common.wire.protocol import Member, Plan
from workers.rank.membership.regroup import aborts_generation

World = TypeVar("World", bound=Any)
Membership = tuple[tuple[int, ...], tuple[int, ...]]
"""The hosts of a plan, and those that leave as it begins."""
ACTIVE = (
    "form",
    "compare",
    "compare again",
    "copy",
    "confirm",
    "collect",
    "gather",
    "agree",
    "leave",
    "finish",
)
"""The exchanges of a generation in which a rank may wait."""
MAX_PLANS = 8
"""Exceeding this number of generations indicates a livelock."""


@cache
def plan_of(generation: int, membership: Membership) -> Plan:
    """The plan of a generation, as ranks hold it."""
    hosts, leaving = membership
    members = tuple(Member(rank, host, "", 0, 1) for rank, host in enumerate(hosts))
    return Plan("j", generation, 1, members, "", None, leaving)


def put(world: World, host: int, **changes: object) -> World:
    """The world with one rank changed."""
    ranks = list(world.ranks)
    ranks[host] = ranks[host]._replace(**changes)  # type: ignore[arg-type]
    return world._replace(ranks=tuple(ranks))


def receive_plan(world: World, generation: int, host: int) -> World:
    """Deliver a plan, and abort the current exchange if the plan requires it."""
    rank = world.ranks[host]
    after = world._replace(in_flight=world.in_flight - {(generation, host)})
    if generation <= rank.plan:
        return after
    after = put(after, host, plan=generation)
    if rank.stage in ACTIVE:
        is_formed = rank.stage != "form"
        mine, newer = (plan_of(number, world.plans[number - 1]) for number in (rank.generation, generation))
        if aborts_generation(mine, is_formed, newer):
            return put(after, host, stage="parked")
    return after


def takes(world: World, peer: int, note: Any) -> bool:
    """Return whether a peer can still receive a message."""
    rank = world.ranks[peer]
    return rank.generation < note.generation or (
        rank.generation == note.generation and rank.number <= note.number and rank.stage in ACTIVE
    )


def is_closed(world: World, peer: int, generation: int) -> bool:
    """Whether a peer has no connection of this generation any more, and will have none."""
    rank = world.ranks[peer]
    return (
        rank.stage == "dead"
        or rank.generation > generation
        or (rank.generation == generation and rank.stage in ("parked", "gone"))
    )


def is_whole(world: World, generation: int) -> bool:
    """Return whether no member has left a generation. Otherwise the rest can only consume earlier messages."""
    return not any(is_closed(world, peer, generation) for peer in world.plans[generation - 1][0])


def with_plan(world: World, hosts: tuple[int, ...], leaving: tuple[int, ...] = ()) -> World:
    """Commit a plan and send it to all affected hosts."""
    number = len(world.plans) + 1
    to = frozenset((number, host) for host in (*hosts, *leaving))
    return world._replace(plans=(*world.plans, (hosts, leaving)), in_flight=world.in_flight | to)


def tidy(world: World) -> World:
    """Drop messages that no rank can receive, so that equivalent states compare equal."""
    kept = frozenset(
        note
        for note in world.notes
        if any(host != note.sender and takes(world, host, note) for host in world.plans[note.generation - 1][0])
        or (world.ranks[note.sender].generation, world.ranks[note.sender].number) == (note.generation, note.number)
    )
    in_flight = frozenset(
        (generation, host)
        for generation, host in world.in_flight
        if generation > world.ranks[host].plan and world.ranks[host].stage not in ("dead", "done", "gone")
    )
    return world._replace(notes=kept, in_flight=in_flight)
