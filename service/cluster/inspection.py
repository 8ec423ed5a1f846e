"""Per-node checks for `muster doctor`: storage access, clock skew, devices, the CPU kernels and HCCL."""

import importlib.util
import os
import time
from collections.abc import Iterator, Mapping
from typing import Any

import ray
from ray.exceptions import RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from service.errors import ClusterUnavailable
from workers.common import entry_points
from workers.common.errors import StorageError, UnfitNode
from workers.common.storage.backends import open_storage
from workers.common.wire.devices import VISIBLE_VARIABLES
from workers.common.wire.findings import Finding
from workers.host.devices import DEVICE_FILES, count
from workers.host.hccl import decide_for_node
from workers.host.telemetry import read_devices

INSPECTION_TIMEOUT_SECONDS = 30.0
MAX_CLOCK_SKEW_SECONDS = 2.0
"""Tolerated clock skew. It affects only the timestamps in logs and the web UI."""
KERNELS_PACKAGE = entry_points.KERNELS.module
"""A task carries this string, because a node of an earlier release lacks the table."""

Sight = tuple[bytes | None, float, dict[str, int]]
"""The object that a node read, its time, and its devices."""


@ray.remote(num_cpus=0, max_retries=0)  # type: ignore[untyped-decorator]
def _inspect_node(storage: str, key: str) -> Sight:
    devices = {
        kind.upper(): count(files, os.environ.get(VISIBLE_VARIABLES[kind])) for kind, files in DEVICE_FILES.items()
    }
    return open_storage(storage).read(key), time.time(), devices


@ray.remote(num_cpus=0, max_retries=0)  # type: ignore[untyped-decorator]
def _inspect_hccl() -> tuple[bool | None, str]:
    """Return whether HCCL has passed on this node, and where. Jobs run without it, so nothing counts as a failure."""
    decision = decide_for_node(read_devices(["npu"]))
    if decision.scope == "none":
        return None, f"`transport: auto` uses the host: {decision.reason}"
    limit = f", but only within the node: {decision.reason}" if decision.reason else ""
    return True, f"`transport: auto` uses HCCL{limit}"


@ray.remote(num_cpus=0, max_retries=0)  # type: ignore[untyped-decorator]
def _inspect_kernels() -> str:
    """Return why this node cannot load its CPU kernels, or an empty string. The node may run an earlier release."""
    if importlib.util.find_spec(KERNELS_PACKAGE) is None:  # before release 0.6.0
        return ""
    from workers.kernels.library import load_library

    try:
        load_library()
    except UnfitNode as error:
        return str(error)
    return ""


def check_nodes(address: str, storage: str, key: str, expected: bytes) -> list[Finding]:
    """Read a storage object from every live node. Raises ClusterUnavailable if Ray is unreachable."""
    try:
        ray.init(address=address, log_to_driver=False, logging_level="ERROR")
    except (RayError, ConnectionError, RuntimeError) as error:
        raise ClusterUnavailable(f"cannot connect to Ray at {address}: {error}") from error
    try:
        return [each for node in ray.nodes() if node["Alive"] for each in _check_node(node, storage, key, expected)]
    finally:
        ray.shutdown()


def _check_node(node: Mapping[str, Any], storage: str, key: str, expected: bytes) -> Iterator[Finding]:
    name = f"node {node['NodeName']}"
    place = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
    task = _inspect_node.options(scheduling_strategy=place)
    hccl = []
    try:
        # Warm up first: worker startup time would look like clock skew.
        ray.get(task.remote(storage, key), timeout=INSPECTION_TIMEOUT_SECONDS)
        sent = time.time()
        data, clock, devices = ray.get(task.remote(storage, key), timeout=INSPECTION_TIMEOUT_SECONDS)
        skew = clock - (sent + time.time()) / 2
        kernels = _inspect_kernels.options(scheduling_strategy=place).remote()
        kernel_problem = ray.get(kernels, timeout=INSPECTION_TIMEOUT_SECONDS)
        if node["Resources"].get("NPU"):
            check = _inspect_hccl.options(scheduling_strategy=place).remote()
            hccl.append((name, *ray.get(check, timeout=INSPECTION_TIMEOUT_SECONDS)))
    except RayError as error:
        yield name, False, _describe_failure(error)
        return
    is_shared = data == expected
    yield name, is_shared, "storage is readable" if is_shared else f"storage is not shared; mount it at {storage}"
    yield from check_clock(name, skew)
    if kernel_problem:
        yield name, False, kernel_problem
    yield from hccl
    for kind, present in devices.items():
        if (reported := int(node["Resources"].get(kind, 0))) != present:
            text = f"Ray reports {reported} {kind}, but /dev has {present}; restart Ray with the devices visible"
            yield name, False, text


def _describe_failure(error: RayError) -> str:
    """Return the cause of a failed check. The first line of a task's error names only the task."""
    if not isinstance(error, RayTaskError):
        return f"cannot run a Ray task: {str(error).strip().splitlines()[0]}"
    is_storage = isinstance(error.cause, StorageError)
    return f"cannot read the storage: {error.cause}" if is_storage else f"the check failed: {error.cause!r}"


def check_clock(name: str, skew: float) -> Iterator[Finding]:
    """Yield a finding if a clock that is `skew` seconds ahead of this machine's needs synchronization."""
    if abs(skew) > MAX_CLOCK_SKEW_SECONDS:
        yield name, False, f"clock skew is {skew:+.1f} s; synchronize the clocks (chrony, ntpd)"
