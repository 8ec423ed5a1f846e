"""First-fit bin packing of ranks onto the current nodes, and onto new workers within the maximum."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from service.control.scheduling.claims import Claim
from service.control.scheduling.placement import UNLIMITED, Needs, to_units
from service.control.state.observation import Node

ACCELERATORS = ("NPU", "GPU")


@dataclass(slots=True, eq=False)
class Bin:
    """A schedulable node, or a worker to be started. Amounts are in fixed-point units."""

    node: str
    """Empty for a new worker."""
    group: str
    """Empty for a node that the autoscaler does not manage."""
    total: Mapping[str, int]
    free: dict[str, int]
    """Capacity that no requested rank takes. Opportunistic ranks take none."""
    reclaimable: dict[str, int]
    """The free capacity if jobs later in the queue are suspended, and earlier ones shrunk to their minimum size."""
    jobs: list[tuple[Claim, int]] = field(default_factory=list)
    """The jobs whose requested ranks run here, with their number."""
    is_needed: bool = False
    is_promised: bool = False
    """Whether ranks are about to start here."""

    @classmethod
    def of(cls, node: str, group: str, total: Mapping[str, int]) -> "Bin":
        """Return an empty bin."""
        return cls(node, group, total, dict(total), dict(total), is_needed=not group)

    @property
    def load(self) -> float:
        """The largest fraction of any resource that requested ranks take."""
        return max((1 - self.free[name] / units for name, units in self.total.items() if units), default=0.0)


Packing = list[tuple[Bin, int]]
"""Rank counts by node."""


def count_fitting(free: Mapping[str, int], needs: Needs) -> int:
    """Return how many ranks fit in the free capacity."""
    return max(0, min((free.get(name, 0) // units for name, units in needs), default=UNLIMITED))


def subtract(free: dict[str, int], needs: Needs, ranks: int) -> None:
    """Take the resources of `ranks` ranks, even if that overcommits the capacity."""
    for name, units in needs:
        free[name] = free.get(name, 0) - units * ranks


def count_ranks(packing: Packing) -> int:
    """Return the number of packed ranks."""
    return sum(ranks for _, ranks in packing)


class Fleet:
    """The bins in the order in which they are filled, and the workers that may still be added."""

    def __init__(self, bins: Iterable[Bin], templates: Sequence[Node], addable: Mapping[str, int], total: int) -> None:
        """`addable` bounds the new workers of each group, and `total` their sum."""
        self.bins = list(bins)
        self.addable = Counter(addable)
        self.total = total
        self._templates = [(node.name, to_units(node.total)) for node in templates]
        self._first: defaultdict[tuple[Needs, bool], int] = defaultdict(int)
        """The first bin that may have capacity for a shape. Capacity only decreases."""

    def pack(self, needs: Needs, ranks: int, *, may_reclaim: bool = False) -> Packing:
        """Propose nodes for as many of the ranks as fit. Nothing is taken until `commit`."""
        packing: Packing = []
        for item, fitting in self._list_usable(needs, may_reclaim):
            packed = min(ranks, fitting)
            packing.append((item, packed))
            ranks -= packed
            if not ranks:
                return packing
        templates = self._select_templates(needs)
        added = self._add_workers(templates, needs, ranks)
        if count_ranks(added) < ranks:  # larger nodes may fit it within the maximum
            largest = sorted(templates, key=lambda template: -count_fitting(template[1], needs))
            added = self._add_workers(largest, needs, ranks)
        return packing + added

    def commit(self, packing: Packing, needs: Needs, *, is_minimum: bool) -> None:
        """Take the capacity of a packing, and add its new workers."""
        for item, ranks in packing:
            if not item.node and not item.is_needed:
                self.add(item)
            item.is_needed = True
            item.is_promised = True
            subtract(item.free, needs, ranks)
            if is_minimum:
                subtract(item.reclaimable, needs, ranks)

    def add(self, item: Bin) -> None:
        """Add a new worker."""
        item.is_needed = True
        self.bins.append(item)
        self.addable[item.group] -= 1
        self.total -= 1

    def count_per_node(self, needs: Needs) -> int:
        """Return how many ranks fit on the largest current node."""
        return max((count_fitting(item.total, needs) for item in self.bins if item.node), default=0)

    def _list_usable(self, needs: Needs, may_reclaim: bool) -> Iterator[tuple[Bin, int]]:
        key = needs, may_reclaim
        for index in range(self._first[key], len(self.bins)):
            item = self.bins[index]
            if fitting := count_fitting(item.reclaimable if may_reclaim else item.free, needs):
                yield item, fitting
            elif index == self._first[key]:
                self._first[key] += 1

    def _select_templates(self, needs: Needs) -> list[tuple[str, dict[str, int]]]:
        """Return the templates that hold a rank. Accelerators are not bought for a job that can avoid them."""
        unused = set(ACCELERATORS) - {name for name, _ in needs}
        usable = [(group, total) for group, total in self._templates if count_fitting(total, needs)]
        preferred = [(group, total) for group, total in usable if not any(total.get(name) for name in unused)]
        return preferred or usable

    def _add_workers(self, templates: Iterable[tuple[str, dict[str, int]]], needs: Needs, ranks: int) -> Packing:
        packing: Packing = []
        added: Counter[str] = Counter()
        for group, total in templates:
            while ranks and added[group] < self.addable[group] and len(packing) < self.total:
                packed = min(ranks, count_fitting(total, needs))
                packing.append((Bin.of("", group, total), packed))
                ranks -= packed
                added[group] += 1
        return packing
