"""Node constraints: device types, labels, and the numeric class within which a strict job stays.

Each distinct set of acceptable nodes becomes a virtual resource that only those nodes have, so the rest of the
scheduler needs no special case. Nodes of earlier releases have no labels, and count as members of every class.

On first-generation Ascend 910 servers, HCCL needs the same number of ranks on each node: 1, 2, 4 or 8. A waiting script
therefore asks for bundles of that many ranks, with a virtual resource of which each node has enough for one bundle.
"""

import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from service.control.scheduling.claims import Claim, Constraint, constraint_of
from service.control.scheduling.placement import VIRTUAL_PREFIX, count_fitting_ranks
from service.control.state.job import HostState, Snapshot
from service.control.state.observation import Capacity, Node
from workers.common.spec.model import UNIT
from workers.script.placement import RANKS_PER_910A_NODE

ASCEND_910A = re.compile(r"910(A|B|Pro[AB]|PremiumA)$")
"""Names in `npu-smi`, where a plain Ascend910 is a chip of the A3 generation."""
VIRTUAL_AMOUNT = 1e6
"""Amount of a virtual resource on each acceptable node, which is large enough never to run out."""


@dataclass(frozen=True, slots=True)
class Binding:
    """The claims and the capacity, with virtual resources."""

    claims: Sequence[Claim]
    capacity: Capacity
    alternatives: Mapping[str, Sequence[Claim]]
    """For each waiting job that can still choose among several classes, its claim in each."""
    classes: Mapping[str, str]
    """The class of each job that has ranks."""


def matches_placement(constraint: Constraint, node: Node) -> bool:
    """Return whether a node is not excluded, and has an acceptable device type and the required labels."""
    kind = node.labels.get(f"{constraint.device}-type", "").casefold()
    has_type = not constraint.device_types or any(name.casefold() in kind for name in constraint.device_types)
    has_labels = all(node.labels.get(name) in values for name, values in constraint.labels)
    return has_type and has_labels and node.name not in constraint.excluded


def bind_constraints(claims: Iterable[Claim], capacity: Capacity) -> Binding:
    """Translate the claims' constraints into virtual resources."""
    binder = _Binder(capacity)
    nodes = {node.id: node for node in capacity.nodes}
    bound: list[Claim] = []
    alternatives: dict[str, list[Claim]] = {}
    classes: dict[str, str] = {}
    for claim in claims:
        node_class = claim.constraint.node_class
        if claim.staying:
            node_class = node_class or _find_class(claim, nodes)
            classes[claim.job] = node_class
        groups = binder.list_groups(claim.constraint, node_class)
        bound.append(binder.bind(claim, groups[0]))
        if len(groups) > 1 and claim.is_waiting:
            alternatives[claim.job] = [binder.bind(claim, group) for group in groups]
    return Binding(bound, binder.extend(capacity), alternatives, classes)


def select_avoidable(snapshot: Snapshot, suspects: Container[str], capacity: Capacity) -> tuple[str, ...]:
    """Return the names of the suspected nodes that a job avoids: none if the other nodes cannot run it."""
    job = snapshot.job
    used = {host.node for host in snapshot.hosts if host.state is HostState.WANTED}
    names = {node.name for node in capacity.nodes if node.id in suspects}
    names -= {node.name for node in capacity.nodes if node.id in used}
    others = [node for node in capacity.nodes if node.name not in names]
    constraint = constraint_of(job.spec)._replace(device=job.device)
    for group in _Binder(Capacity(tuple(others))).list_groups(constraint, job.node_class):
        usable = Capacity(tuple(node for node in others if node.id in group))
        if count_fitting_ranks(job.spec.resources, job.min_ranks, usable) == job.min_ranks:
            return tuple(sorted(names))
    return ()


def _find_class(claim: Claim, nodes: Mapping[str, Node]) -> str:
    """Return the class of the first of the job's nodes that has one."""
    label = f"{claim.constraint.device}-class"
    for node in claim.staying:
        if node in nodes and (found := nodes[node].labels.get(label)):
            return found
    return ""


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
        self._resources: dict[object, tuple[str, frozenset[str], float]] = {}
        """The name of each virtual resource, its nodes, and its amount on each of them."""
        self._groups: dict[tuple[Constraint, str], list[frozenset[str]]] = {}

    def list_groups(self, constraint: Constraint, node_class: str) -> list[frozenset[str]]:
        """Return the acceptable nodes in each class that a job may use."""
        if (constraint, node_class) not in self._groups:
            matching = {
                node.id: _select_compared(constraint, node.labels.get(f"{constraint.device}-class", ""))
                for node in self._nodes
                if matches_placement(constraint, node)
            }
            if required_class := _select_compared(constraint, node_class):
                classes = [required_class]
            else:
                classes = sorted(set(matching.values()) - {""}) or [""]
            # A node without a class belongs to every group.
            self._groups[constraint, node_class] = [
                frozenset(node for node, label in matching.items() if label in (name, "")) for name in classes
            ]
        return self._groups[constraint, node_class]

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
        return replace(claim, needs=(*claim.needs, self._require_virtual(nodes, nodes, VIRTUAL_AMOUNT)))

    def _require_virtual(self, key: object, nodes: frozenset[str], amount: float) -> tuple[str, int]:
        """Create a virtual resource on these nodes unless it exists, and return a need for one unit of it."""
        new_name = f"{VIRTUAL_PREFIX}{len(self._resources)}"
        name, _, _ = self._resources.setdefault((key, nodes), (new_name, nodes, amount))
        return name, 1

    def extend(self, capacity: Capacity) -> Capacity:
        """Return the capacity with the virtual resources."""

        def add(node: Node) -> Node:
            virtual = {name: amount for name, nodes, amount in self._resources.values() if node.id in nodes}
            return replace(node, total={**node.total, **virtual})

        return Capacity(tuple(map(add, capacity.nodes))) if self._resources else capacity
