"""Templates of the nodes that each worker group would add.

A group's config gives neither its numeric class nor, usually, its memory and device type. Nodes of the group that Ray
has seen, dead or alive, reveal them. Until then the group is assumed to suit every job whose resources it has.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from service.control.scheduling.claims import Claim
from service.control.state.observation import Capacity, Node
from service.control.state.workers import Provider, WorkerBounds, WorkerGroup
from service.labels import GROUP_LABEL
from workers.common.release import parse_release

ASSUMED_MEMORY_BYTES = 1 << 44
MIN_UNDERSIZED_WORKERS = 3
"""A group is believed to have less than its declared resources only after this many workers had less."""


def build_templates(provider: Provider, nodes: Iterable[Node], claims: Iterable[Claim]) -> list[Node]:
    """Return one template for each variant of each group, in the provider's order of preference."""
    seen: dict[str, dict[tuple[str, ...], Node]] = {group.name: {} for group in provider.groups}
    releases = dict.fromkeys(seen, "")  # a group starts the newest release that any of its nodes has had
    counts: Counter[str] = Counter()
    for node in sorted(nodes, key=lambda node: node.is_alive):
        if group_name := provider.get_group_name(node):
            classes = tuple(value for key, value in node.labels.items() if key.endswith("-class"))
            earlier = seen[group_name].get(classes, node)
            seen[group_name][classes] = _raise_total(node, earlier.total)
            counts[group_name] += 1
            releases[group_name] = max(releases[group_name], node.release, key=parse_release)
    types = sorted({name for claim in claims for name in claim.constraint.device_types})
    return [
        Node(f"new {group.name} {index}", group.name, node.total, labels=node.labels, release=releases[group.name])
        for group in provider.groups
        for index, node in enumerate(_list_variants(group, list(seen[group.name].values()), counts[group.name], types))
    ]


def label_workers(capacity: Capacity, provider: Provider) -> Capacity:
    """Give each worker its group's labels, which a boot script does not receive. The node's own labels win."""
    declared = {group.name: group.placement_labels for group in provider.groups}

    def add_labels(node: Node) -> Node:
        labels = declared.get(node.labels.get(GROUP_LABEL, ""))
        return replace(node, labels={**labels, **node.labels}) if labels else node

    return Capacity(tuple(map(add_labels, capacity.nodes)))


def estimate_largest_capacity(capacity: Capacity, provider: Provider, bounds: WorkerBounds) -> Capacity:
    """Return an upper bound on the cluster's resources, with one node for the largest size of each group."""
    totals = {node.name: node.total for node in build_templates(provider, capacity.nodes, ())}
    nodes = [node for node in capacity.nodes if not provider.get_group_name(node)]
    for group in provider.groups:
        count = min(group.max_workers, bounds.clamp(provider)[1])
        nodes.append(Node(group.name, group.name, {name: count * each for name, each in totals[group.name].items()}))
    return Capacity(tuple(nodes))


def _list_variants(group: WorkerGroup, seen: list[Node], workers: int, device_types: Sequence[str]) -> list[Node]:
    """Return what a group may start. One defective worker, such as one without its GPUs, must not rule it out."""
    if workers >= MIN_UNDERSIZED_WORKERS:
        return seen
    assumed = _assume_node(group, device_types)

    def complete(node: Node) -> Node:
        raised = _raise_total(node, group.resources)
        return node if raised is node else replace(raised, labels={**assumed.labels, **node.labels})

    return [complete(node) for node in seen] or [assumed]


def _raise_total(node: Node, least: Mapping[str, float]) -> Node:
    raised = {name: amount for name, amount in least.items() if amount > node.total.get(name, 0)}
    return replace(node, total={**node.total, **raised}) if raised else node


def _assume_node(group: WorkerGroup, device_types: Sequence[str]) -> Node:
    # Device types match by substring, so this label matches all of them.
    any_type = {f"{device}-type": " ".join(device_types) for device in ("cpu", "npu", "gpu")}
    labels = {**any_type, **group.labels, GROUP_LABEL: group.name}
    return Node("", "", {"memory": ASSUMED_MEMORY_BYTES, **group.resources}, labels=labels)
