"""Free capacity per node, and the placement rules: first fit, packing and spreading."""

from array import array
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import reduce
from operator import and_

import numpy as np
from numpy.typing import NDArray

from service.control.state.observation import Capacity
from workers.common.spec.model import UNIT, Resources

Needs = tuple[tuple[str, int], ...]
"""The resources of one rank by name, in Ray's fixed-point units, so that fractional CPUs add up exactly."""
VIRTUAL_PREFIX = "\0"
"""Starts the names of the resources that stand for node constraints. No spec can contain this character."""
MAX_UNITS = 1 << 61
"""Upper bound of an amount, which keeps arithmetic on it within 64 bits."""
UNLIMITED = 1 << 20
"""The number of ranks that fit on a node if they need no resources."""


def to_units(amounts: Mapping[str, float]) -> dict[str, int]:
    """Convert amounts to fixed-point units."""
    return {name: min(MAX_UNITS, round(amount * UNIT)) for name, amount in amounts.items()}


def needs_of(resources: Resources) -> Needs:
    """Return the needs of one rank."""
    return tuple(to_units(resources.wanted()).items())


class _Columns(dict[str, "array[int]"]):
    """The free units of each resource, by node index. Ray lists one resource per node, so columns are built lazily."""

    def __init__(self, totals: Sequence[Mapping[str, float]]) -> None:
        self.totals = totals

    def __missing__(self, name: str) -> "array[int]":
        column = array("q", (min(MAX_UNITS, round(total.get(name, 0) * UNIT)) for total in self.totals))
        self[name] = column
        return column


class FreeCapacity:
    """Free capacity of the schedulable nodes. Ranks on other nodes take none."""

    def __init__(self, capacity: Capacity) -> None:
        nodes = sorted((node for node in capacity.nodes if node.is_alive and not node.closed), key=lambda node: node.id)
        self.nodes = [node.id for node in nodes]
        self.index = {node: index for index, node in enumerate(self.nodes)}
        self.columns = _Columns([node.total for node in nodes])
        self._first_fit: dict[Needs, int] = {}
        """The node index at which the next first-fit search starts. Earlier nodes are full."""
        self._views: dict[str, NDArray[np.int64]] = {}

    def copy(self) -> "FreeCapacity":
        """Return an independent copy."""
        other = FreeCapacity(Capacity())
        other.nodes = self.nodes
        other.index = self.index
        other.columns = _Columns(self.columns.totals)
        other.columns.update((name, column[:]) for name, column in self.columns.items())
        return other

    def take(self, needs: Needs, nodes: Iterable[str]) -> None:
        """Reserve one rank's resources on each node, even if that overcommits it."""
        index = self.index
        places = [index[node] for node in nodes if node in index]
        for name, units in needs:
            column = self.columns[name]
            for at in places:
                column[at] -= units

    def release(self, needs: Needs, nodes: Iterable[str]) -> None:
        """Release one rank's resources on each node."""
        self.take(tuple((name, -units) for name, units in needs), nodes)
        self._first_fit.clear()

    def take_if_free(self, needs: Needs, node: str) -> bool:
        """Reserve one rank's resources on the node if it has them. Return False if a schedulable node lacks them."""
        at = self.index.get(node)
        columns = self.columns
        if at is not None:
            for name, units in needs:
                if columns[name][at] < units:
                    return False
            for name, units in needs:
                columns[name][at] -= units
        return True

    def take_first_fits(self, needs: Needs, count: int) -> list[str]:
        """Reserve up to `count` ranks on the first nodes that have the capacity, in amortized constant time each."""
        at = self._first_fit.get(needs, 0)
        taken: list[str] = []
        while at < len(self.nodes):
            fitting = self.take_up_to(needs, at, count - len(taken))
            taken += [self.nodes[at]] * fitting
            if len(taken) == count:
                break
            at = at + 1 if fitting else self._find_first_fit(needs)
            self._first_fit[needs] = at
        return taken

    def take_up_to(self, needs: Needs, at: int, count: int) -> int:
        """Reserve up to `count` ranks on the node with this index, and return their number."""
        columns = self.columns
        for name, units in needs:
            if columns[name][at] < units * count:
                count = columns[name][at] // units
                if count <= 0:
                    return 0
        for name, units in needs:
            columns[name][at] -= units * count
        return count

    def _find_first_fit(self, needs: Needs) -> int:
        """Return the index of the first node with capacity for a rank, or the node count."""
        fits = reduce(and_, [self.view(name) >= units for name, units in needs])
        at = int(fits.argmax())
        return at if fits[at] else len(self.nodes)

    def count_by_node(self, needs: Needs) -> NDArray[np.int64]:
        """Return how many ranks fit on each node."""
        counts = None
        for name, units in needs:
            fitting = self.view(name) // units
            counts = fitting if counts is None else np.minimum(counts, fitting, out=counts)
        if counts is None:
            return np.full(len(self.nodes), UNLIMITED)
        return np.maximum(counts, 0, out=counts)

    def count(self, needs: Needs) -> int:
        """Return how many ranks fit in total."""
        return int(np.minimum(self.count_by_node(needs), UNLIMITED).sum())

    def total(self, name: str, where: NDArray[np.bool_] | bool = True) -> int:
        """Return the free units of a resource over all nodes, or over the selected ones."""
        return int(np.maximum(self.view(name), 0).sum(dtype=float, where=where))  # bytes can overflow 64 bits

    def view(self, name: str) -> NDArray[np.int64]:
        """Return the free units of a resource by node index, without copying."""
        if name not in self._views:
            self._views[name] = np.frombuffer(self.columns[name], np.int64)
        return self._views[name]


def pack_ranks(free: FreeCapacity, needs: Needs, count: int, current_nodes: Sequence[str]) -> list[str]:
    """Choose nodes for up to `count` more ranks of a job, using few nodes.

    `current_nodes` has the node of each current rank. These nodes come first. Then the fullest node that takes all
    remaining ranks, or else the emptiest one.
    """
    counts = free.count_by_node(needs)
    placed: list[str] = []
    own_nodes = [free.index[node] for node in reversed(dict.fromkeys(current_nodes)) if node in free.index]
    while len(placed) < count and len(counts):
        missing = count - len(placed)
        if own_nodes:
            at = own_nodes.pop()
        else:
            at = _find_best_fit(counts, missing)
            if not counts[at]:
                break
        placed += [free.nodes[at]] * min(missing, int(counts[at]))
        counts[at] = 0
    return placed


def _find_best_fit(counts: NDArray[np.int64], ranks: int) -> int:
    """Return the index of the smallest count that is at least `ranks`, or else of the largest count."""
    # As an unsigned integer, a negative surplus exceeds all others, so one scan finds the smallest sufficient count.
    at = int((counts - ranks).view(np.uint64).argmin())
    return at if counts[at] >= ranks else int(counts.argmax())


def spread_ranks(
    free: FreeCapacity, needs: Needs, count: int, current_nodes: Sequence[str], preferred_per_node: int
) -> list[str]:
    """Choose nodes for up to `count` more ranks, each on the node with the most free CPUs (worst fit).

    A node with `preferred_per_node` or more of the job's ranks is the last resort.
    """
    counts = free.count_by_node(needs)
    cpus = free.view("CPU").copy()
    placed: list[str] = []
    ranks = Counter(node for node in current_nodes if node in free.index)
    cpu_per_rank = dict(needs).get("CPU", 0)
    while len(placed) < count and counts.any():
        score = np.where(counts > 0, cpus, -MAX_UNITS)
        for node, number in ranks.items():
            if 0 < preferred_per_node <= number:
                score[free.index[node]] -= MAX_UNITS // 2  # below the other nodes with capacity, above the full ones
        at = int(score.argmax())
        counts[at] -= 1
        cpus[at] -= cpu_per_rank
        ranks[free.nodes[at]] += 1
        placed.append(free.nodes[at])
    return placed


def count_fitting_ranks(resources: Resources, ranks: int, capacity: Capacity) -> int:
    """Return how many of these ranks would fit into the cluster if it were empty."""
    return min(ranks, FreeCapacity(capacity).count(needs_of(resources)))
