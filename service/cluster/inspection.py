"""Per-node checks for `muster doctor`: storage access, clock skew and devices."""

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from service.errors import ClusterAway
from workers.host.devices import NPUS, count
from workers.storage.folder import open_storage
from workers.wire.forks import VISIBLE

LOOK_TIMEOUT_SECONDS = 30.0
DEVICES = {"NPU": (NPUS, VISIBLE), "GPU": ("nvidia[0-9]*", "CUDA_VISIBLE_DEVICES")}
"""Device file pattern and visibility environment variable, by Ray resource name."""

Sight = tuple[bytes | None, float, dict[str, int]]
"""The object that a node read, its time, and its devices."""


@dataclass(frozen=True, slots=True)
class NodeSeen:
    """Inspection results for one node."""

    name: str
    found: bytes | None = None
    """Contents of the test object as read from storage."""
    ahead: float = 0.0
    """Clock skew relative to this machine in seconds; positive if the node is ahead."""
    devices: Mapping[str, int] | None = None
    """Number of detected devices, by kind."""
    counted: Mapping[str, int] | None = None
    """Number of devices registered with Ray, by kind."""
    missing: str = ""
    """Why the node did not answer; empty if it did."""


@ray.remote(num_cpus=0, max_retries=0)  # type: ignore[untyped-decorator]
def _look(storage: str, key: str) -> Sight:
    devices = {name: count(files, os.environ.get(variable)) for name, (files, variable) in DEVICES.items()}
    return open_storage(storage).read(key), time.time(), devices


def inspect(address: str, storage: str, key: str) -> list[NodeSeen]:
    """Read a storage object from every live node. Raises ClusterAway if Ray is unreachable."""
    try:
        ray.init(address=address, log_to_driver=False, logging_level="ERROR")
    except (RayError, ConnectionError, RuntimeError) as error:
        raise ClusterAway(f"cannot connect to Ray at {address}: {error}") from error
    try:
        return [_seen(node, storage, key) for node in ray.nodes() if node["Alive"]]
    finally:
        ray.shutdown()


def _seen(node: Mapping[str, object], storage: str, key: str) -> NodeSeen:
    name, resources = str(node["NodeName"]), node["Resources"]
    assert isinstance(resources, Mapping)
    place = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
    try:
        # Warm up first: worker startup time would look like clock skew.
        ray.get(_look.options(scheduling_strategy=place).remote(storage, key), timeout=LOOK_TIMEOUT_SECONDS)
        asked = time.time()
        found, there, devices = ray.get(
            _look.options(scheduling_strategy=place).remote(storage, key), timeout=LOOK_TIMEOUT_SECONDS
        )
    except RayError as error:
        return NodeSeen(name, missing=str(error).strip().splitlines()[0])
    ahead = there - (asked + time.time()) / 2
    return NodeSeen(name, found, ahead, devices, {kind: int(resources.get(kind, 0)) for kind in DEVICES})
