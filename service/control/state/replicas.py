"""Grouping of hosts into model-parallel replicas.

Each host is built for one mesh position (rank index within a replica), which determines its partition of the model.
Any hosts that cover all mesh positions form a replica, regardless of the replicas they belonged to before.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass

from service.control.state.job import Generation, Host, Job
from workers.common.spec.model import Layout
from workers.numerics.mesh import Mesh

Place = tuple[str, int]
"""A host's node and mesh position."""


def group_replicas(numbers: Iterable[int], mesh_positions: Mapping[int, int], ranks: int) -> tuple[int, ...]:
    """Return the hosts that form full replicas of size `ranks`, in replica order, preferring earlier hosts."""
    by_position: list[list[int]] = [[] for _ in range(ranks)]
    for number in numbers:
        if mesh_positions[number] < ranks:  # not in a degraded replica
            by_position[mesh_positions[number]].append(number)
    return tuple(number for replica in zip(*by_position, strict=False) for number in replica)


def assign_mesh_positions(
    nodes: Sequence[str], taken: Collection[Place], ranks: int, evicted: Sequence[int] = ()
) -> tuple[Place, ...]:
    """Assign a mesh position to one new host per entry of `nodes`, given the existing placements.

    Each host gets the least occupied position. Ties favor a position without an evicted host (`evicted` lists their
    positions), which can train until it is replaced, and then one that its node does not hold yet, so that a node
    failure loses as few sole copies as possible. Hosts on one node are consecutive, so that they form one replica.
    """
    if ranks == 1:
        return tuple((node, 0) for node in nodes)
    held = set(taken)
    occupancy = Counter(mesh_position for _, mesh_position in taken)
    held_by_node = Counter(node for node, _ in held)
    new_by_node = Counter(nodes)
    assigned = []
    for node in sorted(nodes, key=lambda node: (-held_by_node[node], -new_by_node[node], node)):
        mesh_position = min(
            range(ranks),
            key=lambda position: (occupancy[position], evicted.count(position), (node, position) in held, position),
        )
        occupancy[mesh_position] += 1
        held.add((node, mesh_position))
        assigned.append((node, mesh_position))
    return tuple(assigned)


def has_full_state(hosts: Iterable[Host], numbers: Container[int], ranks: int) -> bool:
    """Return whether the given hosts cover every mesh position, and therefore hold the full state."""
    covered = {host.mesh_position for host in hosts if host.number in numbers and host.mesh_position < ranks}
    return len(covered) == ranks


def locate_partition(rank: int, count: int, layout: Layout, smaller: Layout | None) -> Mesh:
    """Return the layout and coordinates of a rank. The last of the `count` ranks may form a degraded replica."""
    if smaller is not None and rank >= count - smaller.ranks:
        rank -= count - smaller.ranks
        layout = smaller
    return Mesh(layout.wire, rank % layout.ranks)


def needs_handover(job: Job, hosts: Collection[Host], before: Generation, after: Generation) -> bool:
    """Return whether the next generation needs a state handover from the current ranks.

    This is the case if some of its ranks use another layout, or if the sole holder of a partition leaves. A rank that
    changes its mesh position within its process also needs one, because it receives only the tensors that it lacks.
    """
    layout = job.layout_in(before)
    staying = set(before.hosts) & set(after.hosts)
    if set(after.hosts) <= set(before.degraded_replica_hosts):
        return False  # the degraded replica holds the full state
    reshards_in_process = job.spec.execution != "graph"
    if reshards_in_process and any(
        host.next_layout == layout and host.number in after.full_replica_hosts for host in hosts
    ):
        return True
    is_unchanged = after.degraded_replica_hosts == before.degraded_replica_hosts and after.smaller == before.smaller
    has_new_degraded_replica = bool(after.degraded_replica_hosts) and not is_unchanged
    if has_new_degraded_replica or job.layout_in(after) != layout:
        return True
    return not has_full_state(hosts, staying, layout.ranks)


@dataclass(frozen=True, slots=True)
class SizeBounds:
    """Minimum and maximum size of a generation whose replicas have `ranks` ranks each."""

    ranks: int
    min_ranks: int
    max_ranks: int


def select_replicas(
    free: Sequence[int],
    asked: Sequence[int],
    holders: Container[int],
    mesh_positions: Mapping[int, int],
    bounds: SizeBounds,
) -> tuple[int, ...]:
    """Select the next generation's members, keeping as few of the evicted hosts (`asked`) as possible.

    The result is empty if a partition has no holder. An evicted host sends its partition to a joining rank if no other
    holder can.
    """
    held = {
        mesh_positions[number]
        for number in (*free, *asked)
        if number in holders and mesh_positions[number] < bounds.ranks
    }
    if len(held) < bounds.ranks:
        return ()
    for count in range(len(asked) + 1):
        # State holders come first, so that the selection never consists of joining ranks alone.
        pool = sorted((*free, *asked[:count]), key=lambda number: number not in holders)
        members = group_replicas(pool, mesh_positions, bounds.ranks)[: bounds.max_ranks]
        is_sufficient_or_last = len(members) >= bounds.min_ranks or count == len(asked)
        if members and is_sufficient_or_last:
            return members
    return ()
