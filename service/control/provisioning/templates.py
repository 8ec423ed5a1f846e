"""Templates of the nodes that each worker group would add.

A group's config gives neither its numeric class nor, usually, its memory and device type. Nodes of the group that Ray
has seen, dead or alive, reveal them. Until then the group is assumed to suit every job whose resources it has.
"""

from collections.abc import Iterable, Sequence

from service.control.scheduling.claims import Claim
from service.control.state.observation import Capacity, Node
from service.control.state.workers import GROUP_LABEL, Provider, WorkerBounds, WorkerGroup
from workers.common.release import parse_release

ASSUMED_MEMORY_BYTES = 1 << 44


def build_templates(provider: Provider, nodes: Iterable[Node], claims: Iterable[Claim]) -> list[Node]:
    """Return one template for each variant of each group, in the provider's order of preference."""
    seen: dict[str, dict[tuple[str, ...], Node]] = {group.name: {} for group in provider.groups}
    releases = dict.fromkeys(seen, "")  # a group starts the newest release that any of its nodes has had
    for node in sorted(nodes, key=lambda node: node.is_alive):
        if group_name := provider.get_group_name(node):
            classes = tuple(value for key, value in node.labels.items() if key.endswith("-class"))
            seen[group_name][classes] = node
            releases[group_name] = max(releases[group_name], node.release, key=parse_release)
    types = sorted({name for claim in claims for name in claim.constraint.device_types})
    return [
        Node(f"new {group.name} {index}", group.name, node.total, labels=node.labels, release=releases[group.name])
        for group in provider.groups
        for index, node in enumerate(seen[group.name].values() or [_assume_node(group, types)])
    ]


def estimate_largest_capacity(capacity: Capacity, provider: Provider, bounds: WorkerBounds) -> Capacity:
    """Return an upper bound on the cluster's resources, with one node for the largest size of each group."""
    totals = {node.name: node.total for node in build_templates(provider, capacity.nodes, ())}
    nodes = [node for node in capacity.nodes if not provider.get_group_name(node)]
    for group in provider.groups:
        count = min(group.max_workers, bounds.clamp(provider)[1])
        nodes.append(Node(group.name, group.name, {name: count * each for name, each in totals[group.name].items()}))
    return Capacity(tuple(nodes))


def _assume_node(group: WorkerGroup, device_types: Sequence[str]) -> Node:
    # Device types match by substring, so this label matches all of them.
    any_type = {f"{device}-type": " ".join(device_types) for device in ("cpu", "npu", "gpu")}
    labels = {**any_type, **group.labels, GROUP_LABEL: group.name}
    return Node("", "", {"memory": ASSUMED_MEMORY_BYTES, **group.resources}, labels=labels)
