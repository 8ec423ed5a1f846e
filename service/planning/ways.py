"""How long does what ranks give each other take, within a node and from node to node?

Pure. It must not know why they give it.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from workers.numerics.sampling import deal
from workers.wire.costs import Link, Survey

TURN = 1e-4
"""Seconds that adding with other ranks of a node takes, whatever is added."""


@dataclass(frozen=True, slots=True)
class Ways:
    """The ways between the ranks of a generation."""

    nodes: Sequence[int]
    """The node of each rank."""
    speed: float
    """So many bytes a second go from one rank to another of the same node."""
    link: Link | None
    """None: it is not known, so that all ranks count as on one node."""
    has_half_gradients: bool = False
    """Whether sums of gradients take half of their bytes from node to node."""

    def adding(self, tensor: int, size: float) -> float:
        """Return what it takes `tensor` neighbours to give each other as many bytes, if they are to be added."""
        rows = (self.nodes[begin : begin + tensor] for begin in range(0, len(self.nodes), tensor))
        away = max(here * (tensor - here) for row in rows for here in Counter(row).values())
        return self._between(away * size) or (tensor - 1) * size / self.speed + TURN

    def hops(self, tensor: int, stages: int, size: float) -> list[float]:
        """Return what an array takes from each stage to the next one, of the last stage to the first, or back.

        Each of a stage's ranks gives it to one there. The copy of the network in which that takes longest counts.
        """
        found = [0.0] * stages
        for begin in range(0, len(self.nodes), tensor):
            stage = begin // tensor % stages
            after = begin + tensor if stage < stages - 1 else begin - stage * tensor
            pairs = zip(self.nodes[begin : begin + tensor], self.nodes[after : after + tensor], strict=True)
            leaving = Counter(here for here, there in pairs if here != there)
            taken = self._between(max(leaving.values(), default=0) * size) or size / self.speed
            found[stage] = max(found[stage], taken)
        return found

    def exchange(self, network: int, size: float) -> float:
        """Return what it takes the copies of a network, of `network` ranks each, to add so many bytes of gradients."""
        copies, away = len(self.nodes) // network, Counter[int]()
        for place in range(network):
            column = Counter(self.nodes[place::network])
            away.update({node: here * (copies - here) for node, here in column.items()})
        # Each rank adds its slice of them, and gives the others the sum.
        there_and_back = 2 * size / copies
        far = self._between(max(away.values()) * there_and_back / (2 if self.has_half_gradients else 1))
        return far + self.link.turn if far and self.link else (copies - 1) * there_and_back / self.speed

    def _between(self, size: float) -> float:
        """Return what it takes so many bytes to leave a node; 0 if they need not, or nobody knows."""
        return 0.0 if self.link is None or not size else self.link.turn + size / self.link.speed


def ways_of(survey: Survey, ranks: int, nodes: int) -> Ways:
    """Return the ways between so many ranks, if nodes have alike many of them, and neighbours are together."""
    dealt = deal(ranks, min(ranks, nodes) if survey.link else 1)
    placed = [node for node, (begin, end) in enumerate(dealt) for _ in range(begin, end)]
    return Ways(placed, survey.copied, survey.link, survey.has_half_gradients)
