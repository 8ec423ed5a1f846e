"""Model checking of regrouping under model parallelism: two replicas of two ranks, and one joining rank.

Ranks can die at every message. The controller uses the real rules of `service.control.state.replicas`, with arbitrary
tie-breaking. `python -m tests.regroup.replicas --deaths 2` exceeds the tests' bounds.
"""

import sys
from collections.abc import Iterator
from itertools import permutations

from service.control.state.replicas import SizeBounds, select_replicas
from tests.regroup.halves import NEWCOMER, World, advance, begin, send
from tests.regroup.membership import ACTIVE, MAX_PLANS, put, receive_plan, tidy, with_plan
from tests.regroup.search import Wrong, run, search


def following(world: World) -> Iterator[tuple[str, World]]:
    """Generate each successor state with its event."""
    for generation, host in world.in_flight:
        yield f"host {host} receives plan {generation}", receive_plan(world, generation, host)
    for host, rank in enumerate(world.ranks):
        if rank.stage in ACTIVE:
            yield from advance(world, host)
        elif rank.stage in ("idle", "parked") and rank.plan > rank.generation:
            after = put(world, host, stage="form", generation=rank.plan, number=0, verdict=0)
            yield f"host {host} forms {rank.plan}", send(after, host)
        if world.deaths and rank.stage not in ("dead", "done") and host != NEWCOMER:
            yield f"! host {host} dies", put(world._replace(deaths=world.deaths - 1), host, stage="dead")
    yield from planned(world)


def holders(world: World) -> set[int]:
    """Return the live hosts of the latest plan that are certain to hold a half of the state."""
    trained = set(world.plans[-1][0]) & set(world.plans[world.lived - 1][0])
    return {host for host in trained if world.ranks[host].stage != "dead"}


def planned(world: World) -> Iterator[tuple[str, World]]:
    """Generate the controller's moves: a plan without the lost ranks if needed, and one with a joining rank."""
    newest = world.plans[-1][0]
    ranks = world.ranks
    if any(rank.stage == "done" for rank in ranks):
        return
    alive = [host for host in newest if ranks[host].stage != "dead"]
    left_out = [host for host in range(NEWCOMER) if host not in newest and ranks[host].stage == "parked"]
    is_broken = len(alive) < len(newest) or any(
        (ranks[host].stage, ranks[host].generation) == ("parked", len(world.plans)) for host in alive
    )
    if is_broken:
        if len(world.plans) > MAX_PLANS:
            raise Wrong("one generation after another, and no end")
        for hosts in choices(world, [*alive, *left_out]):
            yield f"plan {hosts} without the lost", with_plan(world, hosts)
    elif world.joins and left_out:
        missing = 1 - world.mesh_positions[left_out[0]]
        after = world._replace(joins=world.joins - 1, mesh_positions=(*world.mesh_positions[:NEWCOMER], missing))
        for hosts in choices(after, [*alive, *left_out, NEWCOMER]):
            yield f"! plan {hosts} with a newcomer", with_plan(after, hosts)


def choices(world: World, free: list[int]) -> set[tuple[int, ...]]:
    """Return the member sets that the controller can select, over all host orders."""
    mesh_positions = dict(enumerate(world.mesh_positions))
    bounds = SizeBounds(2, 2, 4)
    return {
        tuple(sorted(chosen))
        for order in permutations(free)
        if (chosen := select_replicas(order, (), world.plans[world.lived - 1][0], mesh_positions, bounds))
    }


def is_over(world: World) -> bool:
    """Return whether the state is terminal: the job is done, or one half has no live holder."""
    return (
        any(rank.stage == "done" for rank in world.ranks)
        or len({world.mesh_positions[host] for host in holders(world)}) < 2
    )


def renamed(world: World, names: tuple[int, ...]) -> World:
    """The same world with host h called names[h]."""
    hosts = sorted(range(len(names)), key=names.__getitem__)
    ranks = [world.ranks[host] for host in hosts]
    return world._replace(
        ranks=tuple(rank._replace(sources=tuple(sorted(names[host] for host in rank.sources))) for rank in ranks),
        mesh_positions=tuple(world.mesh_positions[host] for host in hosts),
        plans=tuple((tuple(sorted(names[host] for host in hosts)), ()) for hosts, _ in world.plans),
        in_flight=frozenset((generation, names[host]) for generation, host in world.in_flight),
        notes=frozenset(note._replace(sender=names[note.sender]) for note in world.notes),
    )


def canonical(world: World) -> World:
    """Return a canonical state under renaming of identical hosts (symmetry reduction)."""
    marks = {
        host: (
            world.ranks[host]._replace(sources=()),
            len(world.ranks[host].sources),
            [host in members for members, _ in world.plans],
            sorted(number for number, other in world.in_flight if other == host),
            sorted(note._replace(sender=0) for note in world.notes if note.sender == host),
        )
        for host in range(NEWCOMER)
    }
    halves = [sorted(hosts, key=marks.__getitem__) for hosts in ((0, 2), (1, 3))]
    if world.mesh_positions[NEWCOMER] < 0:  # the two halves are also symmetric until a rank joins for one of them
        halves.sort(key=lambda half: [marks[host] for host in half])
    names = {halves[half][place]: half + 2 * place for half in (0, 1) for place in (0, 1)}
    after = renamed(world, (*(names[host] for host in range(NEWCOMER)), NEWCOMER))
    return after._replace(mesh_positions=world.mesh_positions)


def explore(deaths: int, joins: int = 0, steps: int = 2) -> int:
    """Visit every state; return how many."""

    def after(world: World) -> Iterator[tuple[str, World]]:
        return ((what, canonical(tidy(found))) for what, found in following(world))

    return search(canonical(begin(deaths, joins, steps)), after, is_over)


if __name__ == "__main__":
    sys.exit(run(__doc__, explore, deaths=1, joins=0, steps=2))
