"""Periodic collection of accelerator telemetry, with one short Ray task per node, whether or not it runs ranks."""

import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import ray
import structlog
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from service.cluster.actors import poll_devices
from service.control.state.observation import Node
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceStatus
from workers.common.wire.protocol import decode

POLL_SECONDS = 10.0
STALE_SECONDS = 60.0
"""Older telemetry is dropped, so that a node that stops answering shows no frozen values."""

Devices = tuple[DeviceStatus, ...]
log = structlog.get_logger()


class DevicePoller:
    """Keeps at most one task in flight per node, and never waits for one. Not thread-safe."""

    def __init__(self) -> None:
        self._tasks: dict[str, Any] = {}
        self._started_at: dict[str, float] = {}
        self._latest: dict[str, tuple[float, Devices]] = {}

    def attach(self, nodes: Iterable[Node]) -> tuple[Node, ...]:
        """Return the nodes with their latest telemetry, and start the polls that are due."""
        nodes = tuple(nodes)
        alive = {node.id for node in nodes if node.is_alive}
        for table in (self._tasks, self._started_at, self._latest):
            for gone in table.keys() - alive:
                del table[gone]
        return tuple(replace(node, devices=self._poll(node)) if node.is_alive else node for node in nodes)

    def _poll(self, node: Node) -> Devices:
        now = time.monotonic()
        kinds = [kind for kind in VISIBLE_VARIABLES if node.total.get(kind.upper())]
        try:
            if node.id in self._tasks:
                self._collect(node.id, now)
            elif kinds and now - self._started_at.get(node.id, -POLL_SECONDS) >= POLL_SECONDS:
                self._started_at[node.id] = now
                place = NodeAffinitySchedulingStrategy(node.id, soft=False)
                self._tasks[node.id] = poll_devices.options(scheduling_strategy=place).remote(kinds)
        except Exception as error:  # noqa: BLE001 - scheduling needs the node list, with or without telemetry
            self._tasks.pop(node.id, None)
            log.warning("device poll failed", node=node.id, error=repr(error))
        read_at, devices = self._latest.get(node.id, (now, ()))
        return devices if now - read_at < STALE_SECONDS else ()

    def _collect(self, node: str, now: float) -> None:
        if ray.wait([self._tasks[node]], timeout=0)[0]:
            self._latest[node] = now, decode(Devices, ray.get(self._tasks.pop(node), timeout=POLL_SECONDS))
