"""Read-only queries for Ray nodes and host actors. All of them may block while the head node is down.

`ray.nodes()` omits the resources of dead nodes, which autoscaling needs, so they are read from the head's node records.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

import ray
from ray.experimental.internal_kv import internal_kv_get_gcs_client

from service.cluster.labels import decode_labels
from service.cluster.names import NAMESPACE, HostName, parse
from service.control.state.observation import Node, Notice
from workers.common.messages.reason import Reason

CALL_TIMEOUT_SECONDS = 5


def list_nodes() -> tuple[tuple[Node, ...], dict[str, str]]:
    """Return the nodes, and the address of each by its id."""
    ray_nodes = ray.nodes()
    leaving = read_drain_notices()
    former = read_former_resources(frozenset(item["NodeID"] for item in ray_nodes if not item["Alive"]))
    nodes = tuple(
        Node(
            item["NodeID"],
            item["NodeName"],
            drop_internal_resources(former.get(item["NodeID"], item["Resources"])),
            item["Alive"],
            notice=leaving.get(item["NodeID"]),
            labels=decode_labels(item["Labels"]),
        )
        for item in ray_nodes
    )
    return nodes, {item["NodeID"]: item["NodeManagerAddress"] for item in ray_nodes}


@lru_cache(maxsize=1)
def read_former_resources(dead: frozenset[str]) -> dict[str, dict[str, float]]:
    """Return the resources that dead nodes had. The head keeps them, but `ray.nodes()` omits them.

    They show what a worker group starts, and which jobs fit once a lost node returns.
    """
    if not dead:
        return {}
    records = internal_kv_get_gcs_client().get_all_node_info(timeout=CALL_TIMEOUT_SECONDS).values()
    return {item.node_id.hex(): dict(item.resources_total) for item in records if item.node_id.hex() in dead}


def read_drain_notices() -> dict[str, Notice]:
    """Return eviction notices for the nodes that a cloud provider or their own supervisor is draining."""
    # Ray has no public function for this.
    deadlines: dict[str, int] = ray._private.state.state.get_draining_nodes()
    return {
        node: Notice(
            Reason.of("node_told"),
            datetime.fromtimestamp(deadline_ms / 1000, UTC) if deadline_ms else None,
            is_from_ray=True,
        )
        for node, deadline_ms in deadlines.items()
    }


def list_live_hosts() -> tuple[HostName, ...]:
    """Return the hosts whose actors are alive."""
    names = (parse(item) for item in ray.util.list_named_actors())
    return tuple(sorted(name for name in names if name is not None))


def find_actor(name: HostName) -> Any:
    """Return the handle of a host's actor, or None."""
    try:
        return ray.get_actor(str(name), namespace=NAMESPACE)
    except ValueError:
        return None


def is_alive(node: str) -> bool:
    """Return whether Ray considers a node alive."""
    return any(item["NodeID"] == node and item["Alive"] for item in ray.nodes())


def drop_internal_resources(resources: Mapping[str, float]) -> dict[str, float]:
    """Return a node's resources without those that Ray adds for its own use."""
    return {name: amount for name, amount in resources.items() if not name.startswith(("node:", "object_store"))}
