"""The stored list of the provider's instances, which outlives the autoscaler process and Ray's head."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

import structlog

from service.control.provisioning.instances import update_inventory
from service.control.state.workers import InstanceOrders, Inventory, ListedInstance, Provider
from service.errors import StoreUnavailable
from service.store.resources.autoscaling import AutoscalingStore

REFRESH_INTERVAL = timedelta(seconds=20)
"""How often an unchanged list is stored, to show that it is current."""
RETRY_INTERVAL = timedelta(minutes=1)
"""How often the termination of an instance is requested."""

log = structlog.get_logger()


class InventoryKeeper:
    """Reviews each listing of the provider. While the database is down, the last known bounds apply."""

    def __init__(self, store: AutoscalingStore, provider: Provider, scope: str, now: Callable[[], datetime]) -> None:
        self._store = store
        self._provider = provider
        self._scope = scope
        self._now = now
        self._bounds = store.load_bounds()
        self._inventory = store.load_inventory()
        self._stored = Inventory()
        self._requested_at: dict[str, datetime] = {}

    def review(self, listed: Sequence[ListedInstance]) -> InstanceOrders:
        """Store a listing, and return which instances to terminate and how many may be launched."""
        now = self._now()
        try:
            self._bounds = self._store.load_bounds()
        except StoreUnavailable as error:
            log.warning("the bounds cannot be read", why=str(error))
        max_workers = self._bounds.clamp(self._provider)[1]
        self._inventory = update_inventory(self._inventory, listed, self._scope, self._provider, max_workers, now)
        self._publish(now)
        return InstanceOrders(self._select_terminations(listed, now), max(0, max_workers - len(listed)))

    def _publish(self, now: datetime) -> None:
        stored_at = self._stored.listed_at
        is_recent = stored_at is not None and timedelta(0) <= now - stored_at < REFRESH_INTERVAL
        if is_recent and replace(self._stored, listed_at=now) == self._inventory:
            return
        try:
            self._store.show_inventory(self._inventory)
            self._stored = self._inventory
        except StoreUnavailable as error:
            log.warning("the list of instances cannot be stored", why=str(error))

    def _select_terminations(self, listed: Sequence[ListedInstance], now: datetime) -> tuple[str, ...]:
        """Return the due ones. Ray itself terminates an instance whose node has left."""
        ending = {item.id for item in self._inventory.instances if item.state == "terminating"}
        requested = self._requested_at.items()
        self._requested_at = {name: at for name, at in requested if timedelta(0) <= now - at < RETRY_INTERVAL}
        due = [item.id for item in listed if item.id in ending and not item.has_left]
        due = [name for name in due if name not in self._requested_at]
        if due:
            log.warning("terminating instances that have not joined in time, or exceed the maximum", instances=due)
        self._requested_at |= dict.fromkeys(due, now)
        return tuple(due)
