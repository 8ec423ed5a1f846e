"""Worst-fit placement: a rank goes to the feasible node with the most free CPUs, subject to soft anti-affinity."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass

from service.control.state.observation import Capacity
from workers.spec.model import UNIT, Resources


@dataclass(slots=True)
class FreeCapacity:
    """Free capacity per node during allocation, in fixed-point units."""

    free: dict[str, dict[str, int]]

    def copy(self) -> "FreeCapacity":
        """Return a copy, in which a placement can be tried."""
        return FreeCapacity({node: dict(units) for node, units in self.free.items()})

    def place(self, resources: Resources, most: int, there: Iterable[str] = (), apart: int = 0) -> list[str]:
        """Place up to `most` ranks, each on the node with the most free CPUs.

        `there` lists the nodes of the job's existing ranks. A node with `apart` or more ranks is the last resort.
        """
        wanted, placed, count = _units(resources.wanted()), list[str](), Counter(there)
        while len(placed) < most:
            full = {node for node in count if count[node] >= apart} if apart else set()
            if (best_node := _select_node(self.free, wanted, full)) is None:
                break
            _subtract(self.free[best_node], wanted)
            placed.append(best_node)
            count[best_node] += 1
        return placed

    def place_all(self, resources: Resources, count: int, there: Iterable[str] = (), apart: int = 0) -> list[str]:
        """Place all `count` ranks, or none."""
        placed = self.place(resources, count, there, apart)
        if len(placed) < count:
            self.release_ranks(resources, placed)
            return []
        return placed

    def take(self, resources: Resources, nodes: Iterable[str]) -> None:
        """Reserve the resources of one rank on each node."""
        self._change(resources, nodes, 1)

    def release_ranks(self, resources: Resources, nodes: Iterable[str]) -> None:
        """Release the resources of one rank on each node."""
        self._change(resources, nodes, -1)

    def _change(self, resources: Resources, nodes: Iterable[str], times: int) -> None:
        wanted = _units(resources.wanted())
        for node in nodes:
            if node in self.free:
                _subtract(self.free[node], wanted, times)


def count_fitting_ranks(resources: Resources, ranks: int, capacity: Capacity) -> int:
    """Return how many of these ranks would fit into the cluster if it were empty."""
    return len(total_capacity(capacity).place(resources, ranks))


def total_capacity(capacity: Capacity) -> FreeCapacity:
    """Return the total capacity of the schedulable nodes."""
    return FreeCapacity({node.id: _units(node.total) for node in capacity.nodes if node.is_alive and not node.closed})


def _units(amounts: Mapping[str, float]) -> dict[str, int]:
    """Convert amounts to Ray's fixed-point units (1/10,000), so that fractional CPUs add up exactly."""
    return {name: round(amount * UNIT) for name, amount in amounts.items()}


def _subtract(free: dict[str, int], wanted: Mapping[str, int], times: int = 1) -> None:
    for name, amount in wanted.items():
        free[name] = free.get(name, 0) - amount * times


def _select_node(
    free: Mapping[str, Mapping[str, int]], wanted: Mapping[str, int], full: Container[str] = ()
) -> str | None:
    fitting = [
        node
        for node, available in free.items()
        if all(available.get(name, 0) >= amount for name, amount in wanted.items())
    ]
    return max(sorted(fitting), key=lambda node: (node not in full, free[node].get("CPU", 0)), default=None)
