"""Accounting of the provider's instances, which cost money whether or not they join the cluster.

Ray's autoscaler keeps an instance that has not joined for an hour after its own last restart, whatever the maximum,
and fails on one whose group it does not know.

Instances of an earlier cluster name are shown, not terminated. An installation that is restored from a backup under a
new name would otherwise terminate the original's workers.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime, timedelta
from math import inf

from service.control.state.workers import (
    Instance,
    InstanceState,
    Inventory,
    ListedInstance,
    Provider,
    WorkerCounts,
    WorkerGroup,
)
from workers.common.messages.reason import Reason

STALE_AFTER = timedelta(minutes=1)
ORPHAN_RETENTION = timedelta(days=7)
"""How long an instance is shown after Muster has lost access to it."""
TERMINATION_TIMEOUT = timedelta(minutes=10)
MAX_NAMED = 5


def update_inventory(
    before: Inventory, listed: Iterable[ListedInstance], scope: str, provider: Provider, max_workers: int, now: datetime
) -> Inventory:
    """Return the inventory after a listing. Overdue instances, and those beyond the maximum, are to be terminated."""
    known = {item.id: item for item in before.instances}
    instances = [_follow_instance(known.pop(item.id, None), item, now) for item in listed]
    instances.sort(key=lambda item: (item.first_seen, item.id))
    starting = [item for item in instances if item.state == "starting"]
    overdue = {item.id for item in starting if (now - item.since).total_seconds() >= (provider.join_timeout or inf)}
    allowed = max(0, max_workers - sum(item.state == "joined" for item in instances))
    ending = overdue.union([item.id for item in starting if item.id not in overdue][allowed:])
    joined = {item.group for item in instances if item.state == "joined" and item.since == now}
    timed_out = {*before.timed_out, *(item.group for item in starting if item.id in overdue)} - joined
    instances = [replace(item, state="terminating", since=now) if item.id in ending else item for item in instances]
    # An instance that is missing from a listing of the same scope has been terminated.
    missing = [item for item in known.values() if scope != before.scope or item.state == "orphaned"]
    orphans = _mark_orphans(missing, before.listed_at or now, now)
    return Inventory(scope, now, (*instances, *orphans), tuple(sorted(timed_out)))


def _follow_instance(known: Instance | None, listed: ListedInstance, now: datetime) -> Instance:
    state: InstanceState = "joined" if listed.node else "terminating" if listed.has_left else "starting"
    if known is None:
        return Instance(listed.id, listed.group, state, now, now, listed.node)
    is_unchanged = state == known.state or (state, known.state) == ("starting", "terminating")
    if is_unchanged:
        return replace(known, since=min(known.since, now), node=listed.node)
    return replace(known, state=state, since=now, node=listed.node)


def _mark_orphans(instances: Iterable[Instance], listed_at: datetime, now: datetime) -> list[Instance]:
    orphans = (
        item if item.state == "orphaned" else replace(item, state="orphaned", since=listed_at, node="")
        for item in instances
    )
    return [item for item in orphans if now - item.since < ORPHAN_RETENTION]


def add_removed_groups(provider: Provider, inventory: Inventory) -> Provider:
    """Add the groups that have instances but have left the provider config. Their maximum is 0, so they drain."""
    if provider.join_timeout is None:
        return provider
    names = {item.group for item in inventory.instances if item.group and item.state != "orphaned"}
    removed = sorted(names - {group.name for group in provider.groups})
    return replace(provider, groups=(*provider.groups, *(WorkerGroup(name, {}) for name in removed)))


def is_stale(inventory: Inventory, now: datetime) -> bool:
    """Return whether the provider may have other instances than the listed ones."""
    return inventory.listed_at is None or now - inventory.listed_at > STALE_AFTER


def list_instances(inventory: Inventory, provider: Provider | None, now: datetime) -> list[Instance]:
    """Return the instances to show. If Muster no longer runs an autoscaler, they are all orphans."""
    is_abandoned = provider is None or (provider.join_timeout is None and is_stale(inventory, now))
    return (
        _mark_orphans(inventory.instances, inventory.listed_at or now, now) if is_abandoned else [*inventory.instances]
    )


def count_pending(group: str, counts: WorkerCounts, instances: Iterable[Instance]) -> int:
    """Return a group's workers that are requested or starting. The listing can be older than the counts."""
    own = [item for item in instances if item.group == group]
    joined_since = max(0, counts.ready + counts.draining - sum(bool(item.node) for item in own))
    return max(counts.pending, sum(item.state == "starting" for item in own) - joined_since)


def warn_about_instances(inventory: Inventory, provider: Provider | None, now: datetime) -> Iterator[Reason]:
    """Yield the reasons to check the provider's console."""
    if provider is not None and provider.join_timeout is not None and is_stale(inventory, now):
        yield Reason.of("instances_stale")
    instances = list_instances(inventory, provider, now)
    if orphans := [item.id for item in instances if item.state == "orphaned"]:
        names = ", ".join(orphans[:MAX_NAMED])
        yield Reason.of("instances_orphaned", count=len(orphans), names=names, days=ORPHAN_RETENTION.days)
    if stuck := [
        item.id for item in instances if item.state == "terminating" and now - item.since > TERMINATION_TIMEOUT
    ]:
        yield Reason.of("instances_not_terminated", count=len(stuck), names=", ".join(stuck[:MAX_NAMED]))
