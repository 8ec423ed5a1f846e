"""Discovery of the release that is installed on each node, with one short Ray task per node.

A node label would not do, because a release can be installed while the node's Ray keeps running. No task runs until a
host reports another release than the controller's.
"""

import time
from collections.abc import Container, Iterable
from dataclasses import replace
from typing import Any

import ray
import structlog
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from service.cluster.actors import read_release
from service.control.state.observation import Node
from workers.common.release import RELEASE, UNREPORTED_RELEASE
from workers.common.wire.reports import HostReport

POLL_SECONDS = 60.0
"""The interval while any node has another release. Each task starts a Ray worker."""

log = structlog.get_logger()


class ReleasePoller:
    """Keeps at most one task in flight per node, and never waits for one. Any thread may call `note_host`."""

    def __init__(self) -> None:
        self._releases: dict[str, str] = {}
        """Also those of dead nodes, which show what a worker group starts."""
        self._tasks: dict[str, Any] = {}
        self._due_at: dict[str, float] = {}
        self._is_contradicted = False

    def note_host(self, report: HostReport) -> None:
        """Poll all nodes again if a host's first report names another release than its node seemed to have."""
        if report.release != self._releases.get(report.node, RELEASE):
            self._is_contradicted = True

    def attach(self, nodes: Iterable[Node], excluded: Container[str]) -> tuple[Node, ...]:
        """Return the nodes with their known releases, and start the polls that are due, except on `excluded` nodes."""
        nodes = tuple(nodes)
        polled = [node.id for node in nodes if node.is_alive and node.id not in excluded]
        self._tasks = {node: task for node, task in self._tasks.items() if node in polled}
        is_mixed = any(self._releases.get(node, RELEASE) != RELEASE for node in polled)
        if self._is_contradicted:
            self._is_contradicted = False
            self._due_at.clear()
            is_mixed = True
        for node in polled:
            self._poll(node, may_start=is_mixed)
        return tuple(replace(node, release=self._releases.get(node.id, "")) for node in nodes)

    def _poll(self, node: str, *, may_start: bool) -> None:
        now = time.monotonic()
        try:
            if node in self._tasks:
                if ray.wait([self._tasks[node]], timeout=0)[0]:
                    self._releases[node] = ray.get(self._tasks.pop(node), timeout=POLL_SECONDS) or UNREPORTED_RELEASE
            elif may_start and now >= self._due_at.get(node, now):
                self._due_at[node] = now + POLL_SECONDS
                place = NodeAffinitySchedulingStrategy(node, soft=False)
                self._tasks[node] = read_release.options(scheduling_strategy=place).remote()
        except Exception as error:  # noqa: BLE001 - scheduling needs the node list, with or without releases
            self._tasks.pop(node, None)
            log.warning("release poll failed", node=node, error=repr(error))
