"""A fake of Ray's autoscaler and its provider, which adds nodes to a `World` and terminates them."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from string import ascii_uppercase

from service.control.state.observation import Node
from service.control.state.workers import (
    AutoscalerSeen,
    InstanceOrders,
    ListedInstance,
    Provider,
    WorkerGroup,
    WorkerRequest,
)
from service.labels import GROUP_LABEL
from tests.support.builders import NOW
from tests.support.fakes.world import World
from workers.common.wire.devices import DeviceStatus

BOOT_TICKS = 3
IDLE_TICKS = 2
NEVER = 1 << 30


@dataclass
class FakeInstance:
    """An instance that joins after `ticks`. Like a boot script's, its node has no label but its group's name."""

    group: WorkerGroup
    ticks: int
    node: str = ""
    unneeded_since: datetime | None = None


@dataclass
class FakeAutoscaler:
    """Like Ray's, it ignores a request that exceeds its bounds, and terminates only idle nodes that are not needed."""

    world: World
    provider: Provider
    review: Callable[[Sequence[ListedInstance]], InstanceOrders] = lambda _: InstanceOrders(max_launches=NEVER)
    now: Callable[[], datetime] = lambda: NOW
    out_of_stock: set[str] = field(default_factory=set)
    never_joining: int = 0
    """How many of the next instances never join."""
    defective: int = 0
    """How many of the next nodes join with a failed device."""
    can_terminate: bool = True
    instances: dict[str, FakeInstance] = field(default_factory=dict)
    idle: Counter[str] = field(default_factory=Counter)
    launched: list[str] = field(default_factory=list)
    """The group of every instance that was ever started."""
    joins: int = 0

    def list_workers(self) -> list[Node]:
        return [node for node in self.world.nodes.values() if node.is_alive and GROUP_LABEL in node.labels]

    def list_booting(self) -> list[str]:
        return [name for name, item in self.instances.items() if not item.node]

    def restart(self, provider, review, now) -> None:
        """Start another process. The instances outlive it."""
        self.provider = provider
        self.review = review
        self.now = now
        self.idle.clear()

    def forget_nodes(self) -> None:
        """Restart the head: all hosts die, the request and the workers are forgotten, and the instances join again."""
        self._drop_stopped()
        for name in self.world.hosts:
            self.world.kill_host(name)
        for node in [node for node in self.world.nodes.values() if GROUP_LABEL in node.labels]:
            self.world.lose_node(node.id)
            del self.world.nodes[node.id]
        for item in self.instances.values():
            item.ticks = BOOT_TICKS if item.node else item.ticks
            item.node = ""
        self.world.request = WorkerRequest()

    def advance(self) -> None:
        for item in [self.instances[name] for name in self.list_booting()]:
            if item.ticks == 0:
                self._join(item)
            item.ticks -= 1
        orders = self.review([self._describe(name) for name in self.instances])
        for name in orders.terminate:
            self._terminate(name)
        self._drop_stopped()
        request = self.world.request
        workers = self.list_workers()
        counting = [node for node in workers if node.id not in request.excluded and node.notice is None]
        booting = Counter(self.instances[name].group.name for name in self.list_booting())
        unmet = Counter(request.counts) - Counter(node.labels[GROUP_LABEL] for node in counting)
        missing = unmet - booting
        total = Counter(node.labels[GROUP_LABEL] for node in workers) + booting + missing
        limits = Counter({group.name: group.max_workers for group in self.provider.groups})
        is_over_limit = any(total[group] > limits[group] for group in missing)
        is_infeasible = bool(missing) and (is_over_limit or total.total() > self.provider.max_workers)
        self.world.autoscaler = AutoscalerSeen(False, is_infeasible, min(self.out_of_stock & {*missing}, default=""))
        self._terminate_unneeded(Counter() if is_infeasible else unmet)
        if not is_infeasible:
            for group in [group for group in missing.elements() if group not in self.out_of_stock][
                : orders.max_launches
            ]:
                self._launch(group)
        self._terminate_idle(workers, Counter() if is_infeasible else Counter(request.counts))

    def _describe(self, name: str) -> ListedInstance:
        item = self.instances[name]
        is_alive = self.world.alive(item.node)
        return ListedInstance(name, item.group.name, item.node if is_alive else "", bool(item.node) and not is_alive)

    def _launch(self, group: str) -> None:
        config = {item.name: item for item in self.provider.groups}[group]
        self.instances[f"i{len(self.launched)}"] = FakeInstance(config, NEVER if self.never_joining else BOOT_TICKS)
        self.never_joining = max(0, self.never_joining - 1)
        self.launched.append(group)

    def _join(self, item: FakeInstance) -> None:
        rounds, letter = divmod(self.joins, len(ascii_uppercase))
        item.node = ascii_uppercase[letter] + str(rounds or "")
        self.joins += 1
        labels = {GROUP_LABEL: item.group.name}
        devices = (DeviceStatus("npu", 0, health="failed"),) if self.defective else ()
        self.defective = max(0, self.defective - 1)
        node = Node(item.node, f"node-{item.node}", item.group.resources, labels=labels, devices=devices)
        self.world.nodes[node.id] = node

    def _terminate(self, name: str) -> None:
        if self.can_terminate and self.world.alive(node := self.instances.pop(name).node):
            self.world.lose_node(node)

    def _drop_stopped(self) -> None:
        for name in [name for name in self.instances if self._describe(name).has_left]:
            self._terminate(name)

    def _terminate_unneeded(self, needed: Counter[str]) -> None:
        for name in self.list_booting():
            item = self.instances[name]
            needed[item.group.name] -= 1
            item.unneeded_since = None if needed[item.group.name] >= 0 else item.unneeded_since or self.now()
            if (self.now() - (item.unneeded_since or self.now())).total_seconds() > self.provider.idle_timeout:
                self._terminate(name)

    def _terminate_idle(self, workers: list[Node], needed: Counter[str]) -> None:
        busy = {host.order.node for host in self.world.hosts.values() if not host.is_dead}
        for node in workers:
            self.idle[node.id] = 0 if node.id in busy else self.idle[node.id] + 1
            if node.id not in self.world.request.excluded and needed[node.labels[GROUP_LABEL]] > 0:
                needed[node.labels[GROUP_LABEL]] -= 1
            elif self.idle[node.id] > IDLE_TICKS:
                self.world.lose_node(node.id)
