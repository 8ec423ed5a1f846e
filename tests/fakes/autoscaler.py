"""A fake of Ray's autoscaler and its provider, which adds nodes to a `World` and terminates them."""

from collections import Counter
from dataclasses import dataclass, field
from string import ascii_uppercase

from service.control.state.observation import Node
from service.control.state.workers import GROUP_LABEL, AutoscalerSeen, Provider
from tests.fakes.world import World

BOOT_TICKS = 3
IDLE_TICKS = 2


@dataclass
class FakeAutoscaler:
    """Like Ray's, it ignores a request that exceeds its bounds, and terminates only idle nodes that are not needed."""

    world: World
    provider: Provider
    out_of_stock: set[str] = field(default_factory=set)
    booting: list[tuple[str, int]] = field(default_factory=list)
    idle: Counter[str] = field(default_factory=Counter)
    launched: list[str] = field(default_factory=list)
    """The group of every node that was ever started."""

    def list_workers(self) -> list[Node]:
        return [node for node in self.world.nodes.values() if node.is_alive and self.provider.get_group_name(node)]

    def advance(self) -> None:
        for group in [group for group, ticks in self.booting if ticks == 0]:
            self._join(group)
        self.booting = [(group, ticks - 1) for group, ticks in self.booting if ticks]
        request = self.world.request
        workers = self.list_workers()
        counting = [node for node in workers if node.id not in request.excluded and node.notice is None]
        booting = Counter(group for group, _ in self.booting)
        missing = Counter(request.counts) - Counter(node.labels[GROUP_LABEL] for node in counting) - booting
        total = Counter(node.labels[GROUP_LABEL] for node in workers) + booting + missing
        limits = Counter({group.name: group.max_workers for group in self.provider.groups})
        is_infeasible = bool(missing) and (bool(total - limits) or total.total() > self.provider.max_workers)
        self.world.autoscaler = AutoscalerSeen(False, is_infeasible, min(self.out_of_stock & {*missing}, default=""))
        if not is_infeasible:
            self.booting += [(group, BOOT_TICKS) for group in missing.elements() if group not in self.out_of_stock]
        self._terminate_idle(workers, Counter() if is_infeasible else Counter(request.counts))

    def _join(self, group: str) -> None:
        name = ascii_uppercase[len(self.launched)]
        config = {item.name: item for item in self.provider.groups}[group]
        self.launched.append(group)
        labels = {**config.labels, GROUP_LABEL: group}
        self.world.nodes[name] = Node(name, f"node-{name}", config.resources, labels=labels)

    def _terminate_idle(self, workers: list[Node], needed: Counter[str]) -> None:
        busy = {host.order.node for host in self.world.hosts.values() if not host.is_dead}
        for node in workers:
            self.idle[node.id] = 0 if node.id in busy else self.idle[node.id] + 1
            if node.id not in self.world.request.excluded and needed[node.labels[GROUP_LABEL]] > 0:
                needed[node.labels[GROUP_LABEL]] -= 1
            elif self.idle[node.id] > IDLE_TICKS:
                self.world.lose_node(node.id)
