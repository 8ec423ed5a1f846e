"""The placement of the HCCL checks across the nodes of a running service."""

import math
from collections.abc import Sequence

from api.client import Node
from api.doctor.hccl import Target
from workers.common.messages.reason import Reason

MIN_NODES = 2


def choose_target(nodes: Sequence[Node], names: Sequence[str]) -> Target:
    """Return how to fill the named nodes with a job. Raises ValueError unless they are two or more idle NPU nodes."""
    chosen = list({node["id"]: node for node in (_find_node(nodes, name) for name in names)}.values())
    if len(chosen) < MIN_NODES:
        raise ValueError(Reason.of("doctor_node_count", count=len(chosen)))
    node_ranks = int(min(node["total"]["NPU"] for node in chosen))
    ranks = len(chosen) * node_ranks // 2 * 2
    # The scheduler packs ranks, so each reserves its whole share of the smallest node's cores.
    cpu = math.floor(100 * min(node["total"].get("CPU", 0) for node in chosen) / node_ranks) / 100
    kept = {node["name"] for node in chosen}
    others = sorted({node["name"] for node in nodes if node["is_alive"] and node["total"].get("NPU")} - kept)
    fields = {"resources": {"npu": 1, "cpu": cpu}, "placement": {"exclude_nodes": others}}
    return Target(ranks, math.ceil(ranks / node_ranks), fields)


def _find_node(nodes: Sequence[Node], name: str) -> Node:
    candidates = [node for node in nodes if node["is_alive"] and node["total"].get("NPU")]
    found = [node for node in candidates if name in (node["name"], node["id"])]
    if len(found) != 1:
        names = ", ".join(node["name"] for node in candidates) or "-"
        raise ValueError(Reason.of("doctor_node_unknown", node=repr(name), names=names))
    if found[0]["closed"] or found[0]["ranks"]:
        raise ValueError(Reason.of("doctor_node_busy", node=name))
    return found[0]
