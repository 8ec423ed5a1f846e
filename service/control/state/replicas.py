"""Which hosts make whole replicas, when one replica takes several ranks?

Pure. Each host is built for a seat: certain pieces of the network. Any hosts that fill all seats are a replica,
whichever replicas they were in before. It must not plan generations.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass

from service.control.spec.sections import Layout
from service.control.state.job import Generation, Host, Job

Place = tuple[str, int]
"""Where a host is: its node, and its seat."""


def whole_replicas(numbers: Iterable[int], seats: Mapping[int, int], ranks: int) -> tuple[int, ...]:
    """Return the hosts that make whole replicas of so many ranks, replica by replica, the earlier hosts first."""
    by_seat: list[list[int]] = [[] for _ in range(ranks)]
    for number in numbers:
        if seats[number] < ranks:  # not in a smaller replica
            by_seat[seats[number]].append(number)
    return tuple(number for replica in zip(*by_seat, strict=False) for number in replica)


def places_for(nodes: Sequence[str], taken: Collection[Place], ranks: int) -> tuple[Place, ...]:
    """Return where the next hosts go, one on each of the nodes, given the places of the others.

    Each gets the emptiest seat, and of several one that its node does not hold yet: a lost node then takes as few last
    holders with it as possible. Hosts of one node follow each other, so that they are of one replica.
    """
    if ranks == 1:
        return tuple((node, 0) for node in nodes)
    held, there = set(taken), Counter(seat for _, seat in taken)
    choices, counts, found = Counter(node for node, _ in held), Counter(nodes), []
    for node in sorted(nodes, key=lambda node: (-choices[node], -counts[node], node)):
        seat = min(range(ranks), key=lambda seat: (there[seat], (node, seat) in held, seat))
        there[seat] += 1
        held.add((node, seat))
        found.append((node, seat))
    return tuple(found)


def is_whole(hosts: Iterable[Host], numbers: Container[int], ranks: int) -> bool:
    """Say whether these hosts hold the whole state: each seat of a replica is taken by one of them."""
    return len({host.seat for host in hosts if host.number in numbers and host.seat < ranks}) == ranks


def pieces_of(rank: int, count: int, layout: Layout, smaller: Layout | None) -> tuple[int, int]:
    """Return which stage and part one of so many ranks holds; the last of them may make a smaller replica."""
    border = count if smaller is None else count - smaller.ranks
    if smaller is not None and rank >= border:
        rank, layout = rank - border, smaller
    return divmod(rank % layout.network, layout.tensor)


def must_be_given(job: Job, hosts: Iterable[Host], before: Generation, after: Generation) -> bool:
    """Say whether the ranks of one generation must give the state to the next, who do not hold it among them.

    So it is if some of these have another layout, or the only rank leaves that holds some part.
    """
    layout, staying = job.layout_in(before), set(before.hosts) & set(after.hosts)
    if set(after.hosts) <= set(before.rest):
        return False  # the smaller replica holds all by itself
    has_new_rest = bool(after.rest) and (after.rest, after.smaller) != (before.rest, before.smaller)
    return has_new_rest or job.layout_in(after) != layout or not is_whole(hosts, staying, layout.ranks)


@dataclass(frozen=True, slots=True)
class Bounds:
    """How many members a generation may have, where a replica has `ranks` of them."""

    ranks: int
    least: int
    most: int


def chosen_replicas(
    free: Sequence[int], asked: Sequence[int], holders: Container[int], seats: Mapping[int, int], bounds: Bounds
) -> tuple[int, ...]:
    """Return the members of the next generation; of the hosts that must leave, `asked`, as few as possible.

    None if nobody holds some part of the state. Who leaves gives its part to a newcomer that no other holder can tell.
    """
    held = {seats[number] for number in (*free, *asked) if number in holders and seats[number] < bounds.ranks}
    if len(held) < bounds.ranks:
        return ()
    for count in range(len(asked) + 1):
        # Those that hold the state come first, so that a replica of newcomers alone is never all there is.
        pool = sorted((*free, *asked[:count]), key=lambda number: number not in holders)
        members = whole_replicas(pool, seats, bounds.ranks)[: bounds.most]
        if members and (len(members) >= bounds.least or count == len(asked)):
            return members
    return ()
