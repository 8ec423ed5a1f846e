"""Node constraints: device types, labels, the numeric class within which a strict job stays, and the ranks' release.

Each distinct set of acceptable nodes becomes a virtual resource that only those nodes have, so the rest of the
scheduler needs no special case. Nodes of earlier releases have no labels, and count as members of every class.
Likewise, a node whose release is unknown counts for every release.

On first-generation Ascend 910 servers, HCCL needs the same number of ranks on each node: 1, 2, 4 or 8. A waiting script
therefore asks for bundles of that many ranks, with a virtual resource of which each node has enough for one bundle.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from service.control.scheduling.claims import Claim, Constraint, constraint_of_job
from service.control.scheduling.placement import VIRTUAL_PREFIX, count_fitting_ranks
from service.control.state.job import Job
from service.control.state.observation import Capacity, Node
from workers.common.release import parse_release
from workers.common.spec.model import UNIT
from workers.script.placement import RANKS_PER_910A_NODE

ASCEND_910A = re.compile(r"910(A|B|Pro[AB]|PremiumA)$")
"""Names in `npu-smi`, where a plain Ascend910 is a chip of the A3 generation."""
VIRTUAL_AMOUNT = 1e6
"""Amount of a virtual resource on each acceptable node, which is large enough never to run out."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    """A newer release to which a running job could move."""

    release: str
    nodes: frozenset[str]
    """The acceptable nodes that are known to have it."""
    claim: Claim
    """The job's claim on these nodes, once it has released its ranks."""


@dataclass(frozen=True, slots=True)
class Binding:
    """The claims and the capacity, with virtual resources."""

    claims: Sequence[Claim]
    capacity: Capacity
    alternatives: Mapping[str, Sequence[Claim]]
    """For each waiting job that can still choose among several classes or releases, its claim in each."""
    classes: Mapping[str, str]
    """The class of each job that has ranks."""
    upgrades: Mapping[str, Sequence[Upgrade]]
    """For each job that has ranks, the newer releases if there are any, newest first."""


def matches_placement(constraint: Constraint, node: Node) -> bool:
    """Return whether a node is not excluded, and has an acceptable device type and the required labels."""
    kind = node.labels.get(f"{constraint.device}-type", "").casefold()
    has_type = not constraint.device_types or any(name.casefold() in kind for name in constraint.device_types)
    has_labels = all(node.labels.get(name) in values for name, values in constraint.labels)
    is_excluded = node.name in constraint.excluded or node.id in constraint.avoided
    return has_type and has_labels and not is_excluded


def bind_constraints(claims: Iterable[Claim], capacity: Capacity) -> Binding:
    """Translate the claims' constraints into virtual resources."""
    binder = _Binder(capacity)
    nodes = {node.id: node for node in capacity.nodes}
    bound: list[Claim] = []
    alternatives: dict[str, list[Claim]] = {}
    classes: dict[str, str] = {}
    upgrades: dict[str, list[Upgrade]] = {}
    for claim in claims:
        node_class = claim.constraint.node_class
        if claim.staying:
            node_class = node_class or _find_class(claim, nodes)
            classes[claim.job] = node_class
        groups = binder.list_groups(claim.constraint, node_class, is_waiting=claim.is_waiting)
        bound.append(binder.bind(claim, groups[0]))
        if len(groups) > 1 and claim.is_waiting:
            alternatives[claim.job] = [binder.bind(claim, group) for group in groups]
        if binder.releases and (newer := binder.list_upgrades(claim, node_class)):
            upgrades[claim.job] = newer
    return Binding(bound, binder.extend(capacity), alternatives, classes, upgrades)


def fits_without(job: Job, excluded: Iterable[str], nodes: Collection[Node]) -> bool:
    """Return whether the idle cluster could run a job's minimum size, if it also excluded these nodes."""
    avoided = job.excluded_nodes.union(excluded)
    constraint = constraint_of_job(job)._replace(avoided=avoided)
    for group in _Binder(Capacity(tuple(nodes))).list_groups(constraint, job.node_class, is_waiting=True):
        usable = Capacity(tuple(node for node in nodes if node.id in group))
        if count_fitting_ranks(job.spec.resources, job.min_ranks, usable) == job.min_ranks:
            return True
    return False


def _find_class(claim: Claim, nodes: Mapping[str, Node]) -> str:
    """Return the class of the first of the job's nodes that has one."""
    label = f"{claim.constraint.device}-class"
    for node in claim.staying:
        if node in nodes and (found := nodes[node].labels.get(label)):
            return found
    return ""


def list_compatible_classes(job: Job, nodes: Iterable[Node]) -> list[str]:
    """Return a job's class label, followed by those of the other nodes on which its results are the same."""
    constraint = constraint_of_job(job)
    if constraint.same_hardware or not job.node_class:
        return [job.node_class]
    required = _select_compared(constraint, job.node_class)
    others = {node.labels.get(f"{constraint.device}-class", "") for node in nodes} - {"", job.node_class}
    return [job.node_class, *sorted(label for label in others if _select_compared(constraint, label) == required)]


def _select_compared(constraint: Constraint, label: str) -> str:
    """Return the parts of a class label, HARDWARE.SOFTWARE, on which a job's nodes must agree."""
    hardware, _, software = label.partition(".")
    compared = hardware if constraint.same_hardware else ""
    if constraint.same_software:
        compared += software
    return compared


class _Binder:
    """Creates the virtual resources."""

    def __init__(self, capacity: Capacity) -> None:
        self._nodes = [node for node in capacity.nodes if node.is_alive]
        self._on_910a = {node.id for node in self._nodes if ASCEND_910A.search(node.labels.get("npu-type", ""))}
        self._node_releases = {node.id: node.release for node in self._nodes if node.release}
        self.releases = sorted(sorted(set(self._node_releases.values())), key=parse_release, reverse=True)
        """The known releases, newest first. The scheduler prefers the first of equally available groups."""
        self._resources: dict[object, tuple[str, Mapping[str, float]]] = {}
        """The name of each virtual resource, and its amount on each of its nodes."""
        self._groups: dict[tuple[Constraint, str, bool], list[frozenset[str]]] = {}

    def list_groups(self, constraint: Constraint, node_class: str, *, is_waiting: bool) -> list[frozenset[str]]:
        """Return the acceptable nodes in each release and class that a job may use."""
        key = constraint, node_class, is_waiting
        if key not in self._groups:
            oldest = parse_release(constraint.release)
            releases = [each for each in self.releases if is_waiting and parse_release(each) >= oldest]
            classes = self._list_classes(constraint, node_class)
            self._groups[key] = [
                frozenset(node for node in nodes if not self._has_other_release(node, release))
                for release in releases or [constraint.release]
                for nodes in classes
            ]
        return self._groups[key]

    def _list_classes(self, constraint: Constraint, node_class: str) -> list[list[str]]:
        """Return the acceptable nodes in each class that a job may use. A node without a class belongs to all."""
        matching = {
            node.id: _select_compared(constraint, node.labels.get(f"{constraint.device}-class", ""))
            for node in self._nodes
            if matches_placement(constraint, node)
        }
        if required_class := _select_compared(constraint, node_class):
            classes = [required_class]
        else:
            classes = sorted(set(matching.values()) - {""}) or [""]
        return [[node for node, label in matching.items() if label in (name, "")] for name in classes]

    def _has_other_release(self, node: str, release: str) -> bool:
        return bool(release) and self._node_releases.get(node, release) != release

    def list_upgrades(self, claim: Claim, node_class: str) -> list[Upgrade]:
        """Return the releases that are newer than that of a job's ranks."""
        constraint = claim.constraint
        if not claim.staying or constraint.release in ("", self.releases[0]):
            return []
        upgrades = []
        for release in self.releases:
            if parse_release(release) > parse_release(constraint.release):
                group = self.list_groups(constraint._replace(release=release), node_class, is_waiting=False)[0]
                nodes = group.intersection(self._node_releases)
                waiting = replace(claim, staying=(), is_waiting=True)
                upgrades.append(Upgrade(release, nodes, self.bind(waiting, nodes)))
        return upgrades

    def bind(self, claim: Claim, nodes: frozenset[str]) -> Claim:
        """Return the claim, restricted to these nodes."""
        is_waiting_npu_script = claim.is_script and claim.is_waiting and claim.constraint.device == "npu"
        if is_waiting_npu_script and nodes & self._on_910a:
            size = max(count for count in RANKS_PER_910A_NODE if claim.requested_ranks % count == 0)
            bundle_needs = [(name, units * size) for name, units in claim.needs]
            one_per_node = self._require_virtual(claim.job, nodes, 1 / UNIT)
            needs = (*bundle_needs, one_per_node)
            count = claim.requested_ranks // size
            return replace(claim, needs=needs, min_ranks=count, requested_ranks=count, max_ranks=count, bundle=size)
        if len(nodes) == len(self._nodes):
            return claim
        # On a node that was excluded or upgraded in place, a job keeps its ranks but gets no others.
        release = claim.constraint.release
        avoided = claim.constraint.avoided
        kept = [node for node in claim.staying if node in avoided or self._has_other_release(node, release)]
        need = self._require_virtual(claim.job if kept else None, nodes, VIRTUAL_AMOUNT, kept)
        return replace(claim, needs=(*claim.needs, need))

    def _require_virtual(
        self, key: object, nodes: frozenset[str], amount: float, kept: Iterable[str] = ()
    ) -> tuple[str, int]:
        """Create a virtual resource unless it exists, and return a need for one unit of it.

        Each of `nodes` has `amount` of it, and each entry of `kept` gives another node one unit.
        """
        if (key, nodes) not in self._resources:
            amounts = dict.fromkeys(nodes, amount) | {node: count / UNIT for node, count in Counter(kept).items()}
            self._resources[key, nodes] = f"{VIRTUAL_PREFIX}{len(self._resources)}", amounts
        name, _ = self._resources[key, nodes]
        return name, 1

    def extend(self, capacity: Capacity) -> Capacity:
        """Return the capacity with the virtual resources."""

        def add(node: Node) -> Node:
            virtual = {name: amounts[node.id] for name, amounts in self._resources.values() if node.id in amounts}
            return replace(node, total={**node.total, **virtual})

        return Capacity(tuple(map(add, capacity.nodes))) if self._resources else capacity
