"""Node health monitoring: applies cordons, and quarantines nodes based on health checks, devices and rank failures."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timedelta

import structlog

from service.clock import IntervalTimer
from service.control.health.node_faults import find_refused_device
from service.control.health.nodes import (
    DEVICE_RECOVERY,
    MIN_ALARM_DURATION,
    MISCOMPUTES,
    OUTVOTED,
    QUARANTINE,
    QUARANTINE_DURATION,
    SLOW_THRESHOLDS,
    UNREACHABLE,
    Cordon,
    apply_cordons,
    close_mismatched,
    find_alarms,
    find_audited_nodes,
    find_faulty_devices,
    find_unhealthy_nodes,
    renew_quarantines,
)
from service.control.health.witnesses import (
    MIN_JOBS_AFFECTED,
    Witness,
    group_crashes,
    has_progressed_without,
    is_refuted,
    limit_quarantines,
    propose_for_audit,
    propose_for_crashes,
)
from service.control.policies.stragglers import find_stragglers, has_lasted
from service.control.state.job import Snapshot
from service.control.state.observation import Capacity, Node, Reporting, Seen
from service.store.resources.cordons import CordonStore
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Health

HEALTH_CHECK_INTERVAL = timedelta(seconds=10)
STRAGGLER_CHECK_INTERVAL = timedelta(seconds=5)

log = structlog.get_logger()


class NodeMonitor:
    """Tracks the cordons and health measurements of the nodes."""

    def __init__(self, store: CordonStore, term: int, *, is_isolated: bool = False) -> None:
        self._store = store
        self._term = term
        self._is_isolated = is_isolated
        self._health_timer = IntervalTimer(HEALTH_CHECK_INTERVAL)
        self._last: dict[str, Health] = {}
        self._healths: dict[str, Health] = {}
        self._recorded: dict[str, set[int]] = {}
        self._refused_devices: dict[str, Reason] = {}
        """By node. A job would use up its retries before the next poll of the devices."""
        self._is_convicted: dict[tuple[str, str], bool | None] = {}
        """By job and suspected node: whether the job's next passed audit ran without the node. None until it passes."""
        self._alarm_since: dict[str, datetime] = {}
        self._crashes: dict[str, list[Witness]] = {}
        self._straggler_timers: dict[str, IntervalTimer] = {}
        self._slow_since: dict[str, dict[str, datetime]] = {}
        """By job and node."""

    def refresh_cordons(self, capacity: Capacity, now: datetime) -> Capacity:
        """Return the nodes with their cordons applied. Raises StoreUnavailable if the database is unavailable."""
        capacity = Capacity(close_mismatched(capacity.nodes, is_isolated=self._is_isolated))
        if self._health_timer.begin_if_due(now):
            self._review_nodes({node.id: node for node in capacity.nodes if node.is_alive}, now)
        return Capacity(apply_cordons(map(self._add_crashes, capacity.nodes), self._store.list_active(), now))

    def _add_crashes(self, node: Node) -> Node:
        witnesses = self._crashes.get(node.id)
        return replace(node, crashed_jobs=frozenset(each.job for each in witnesses)) if witnesses else node

    def invalidate(self) -> None:
        """Make the next refresh evaluate the health of the nodes."""
        self._health_timer.reset()

    def track_stragglers(self, snapshot: Snapshot, seen: Seen, now: datetime) -> dict[str, Reason]:
        """Periodically compare the speeds of a job's nodes, and return those that have been slow for long."""
        job = snapshot.job
        if job.id not in self._straggler_timers:
            self._straggler_timers[job.id] = IntervalTimer(STRAGGLER_CHECK_INTERVAL)
        slow = find_stragglers(snapshot, seen) if self._straggler_timers[job.id].begin_if_due(now) else None
        if slow is None:
            return {}
        before = self._slow_since.get(job.id, {})
        since = {node: min(now, before.get(node, now)) for node in slow}
        self._slow_since[job.id] = since
        return {node: why for node, why in slow.items() if has_lasted(job, since[node], now)}

    def record_audits(self, snapshot: Snapshot) -> None:
        """Convict or clear the nodes that a job suspects, once it has passed an audit."""
        for (job, node), is_convicted in self._is_convicted.items():
            if job != snapshot.job.id or is_convicted is not None:
                continue
            if audited := find_audited_nodes(snapshot):
                self._is_convicted[job, node] = node not in audited
                self.invalidate()

    def record_health_checks(self, job: str, seen: Seen) -> None:
        """Record, once per host, the node health check that it ran before starting its rank."""
        known = self._recorded.setdefault(job, set())
        known.intersection_update(seen.hosts)
        for number, observed in seen.hosts.items():
            if not isinstance(observed, Reporting) or number in known:
                continue
            if observed.report.health is not None:
                known.add(number)
                self._record_health(observed.report.node, observed.report.health)
            elif fault := find_refused_device(observed.report):
                known.add(number)
                self._refused_devices[observed.report.node] = fault
                self.invalidate()

    def _record_health(self, node: str, health: Health) -> None:
        """Keep the better of a node's last two measurements: other work may have slowed one of them down."""
        before = self._last.get(node)
        self._last[node] = health
        if health.wrong:
            self._healths[node] = health
        elif before is not None:
            parts = {name: min(getattr(before, name), getattr(health, name)) for name in SLOW_THRESHOLDS}
            self._healths[node] = Health(**parts)

    def forget(self, job: str) -> None:
        """Discard the cached state of a job that has ended."""
        for part in (self._recorded, self._straggler_timers, self._slow_since):
            part.pop(job, None)

    def _review_nodes(self, alive: Mapping[str, Node], now: datetime) -> None:
        """Extend, end and begin quarantines."""
        cordons = self._store.list_active()
        witnesses = self._store.list_witnesses(now, {job for item in cordons for job in item.jobs})
        self._healths = {node: health for node, health in self._healths.items() if node in alive}
        self._last = {node: health for node, health in self._last.items() if node in alive}
        self._crashes = group_crashes(witnesses.values())
        suspects = ((each.job, node) for each in witnesses.values() for node in each.list_recent(OUTVOTED))
        self._is_convicted = {suspect: self._is_convicted.get(suspect) for suspect in suspects}
        alarms = find_alarms(apply_cordons(alive.values(), cordons, now))
        self._alarm_since = {node: min(now, self._alarm_since.get(node, now)) for node in alarms}
        renewed = {item.id: item for item in renew_quarantines(cordons, alive, alarms, now)}
        current = [renewed.get(item.id, item) for item in cordons]
        ended = [item for item in current if item.has_expired(now) or is_refuted(item, witnesses)]
        if renewed or ended:
            self._store.revise(renewed.values(), ended, self._term, now)
        if ended:
            log.info("quarantines ended", nodes={item.name: item.why for item in ended})
        self._quarantine_unhealthy(alive, [item for item in current if item not in ended], witnesses.values(), now)

    def _quarantine_unhealthy(
        self, alive: Mapping[str, Node], cordons: Collection[Cordon], witnesses: Collection[Witness], now: datetime
    ) -> None:
        """Quarantine unhealthy nodes, unless none would remain, which suggests that the nodes are not the cause.

        A device's own fault report leaves no such doubt, and jobs should wait instead of failing on it.
        """
        usable = {node.id: node for node in apply_cordons(alive.values(), cordons, now) if not node.closed}
        proposed = (
            *self._propose_for_audits(usable, witnesses),
            *self._propose_for_health(usable, witnesses, now),
            *self._propose_for_crashes(usable, now),
            *self._propose_for_alarms(usable, now),
        )
        names = {node.name for node in alive.values()}
        new = limit_quarantines(proposed, (item for item in cordons if item.name in names))
        if len(new) >= sum(node.is_schedulable for node in usable.values()):
            new = []
        new += self._propose_for_devices(usable, now)
        if new:
            self._store.add(new, self._term, now)
            log.warning("nodes quarantined", nodes={cordon.name: cordon.why for cordon in new})
        for cordon in new:  # only new measurements count after a quarantine
            self._healths.pop(cordon.node, None)
        self._refused_devices = {}

    def _propose_for_audits(self, usable: Mapping[str, Node], witnesses: Collection[Witness]) -> Iterator[Cordon]:
        for witness in witnesses:
            outvoted = (node for node in witness.list_recent(OUTVOTED) if self._is_convicted[witness.job, node])
            convicted = dict.fromkeys(outvoted, Reason.of("outvoted_node"))
            convicted |= dict.fromkeys(witness.list_recent(MISCOMPUTES), Reason.of("miscomputing_node"))
            for node, why in sorted(convicted.items()):
                if node in usable and not witness.has_cleared(node):
                    yield propose_for_audit(usable[node], witness, why)

    def _propose_for_health(
        self, usable: Mapping[str, Node], witnesses: Collection[Witness], now: datetime
    ) -> Iterator[Cordon]:
        away = {node: Reason.of("unreachable_node") for each in witnesses for node in each.list_recent(UNREACHABLE)}
        for node, why in (away | find_unhealthy_nodes(self._healths)).items():
            if node in usable:
                yield Cordon(node, usable[node].name, QUARANTINE, why, now + QUARANTINE_DURATION, "health")

    def _propose_for_crashes(self, usable: Mapping[str, Node], now: datetime) -> Iterator[Cordon]:
        for node, crashed in self._crashes.items():
            if node not in usable or len(crashed) < MIN_JOBS_AFFECTED:
                continue
            cured = [each for each in crashed if has_progressed_without(self._store.load_history(each.job), node, now)]
            if len(cured) >= MIN_JOBS_AFFECTED:
                yield propose_for_crashes(usable[node], cured, now)

    def _propose_for_alarms(self, usable: Mapping[str, Node], now: datetime) -> Iterator[Cordon]:
        alarms = find_alarms(usable.values())
        dismissed = self._store.list_dismissed_alarms() if alarms else set()
        for node, why in alarms.items():
            if node not in dismissed and now - self._alarm_since.get(node, now) >= MIN_ALARM_DURATION:
                yield Cordon(node, usable[node].name, QUARANTINE, why, now + DEVICE_RECOVERY, "alarm")

    def _propose_for_devices(self, usable: Mapping[str, Node], now: datetime) -> Iterator[Cordon]:
        for node, why in (self._refused_devices | find_faulty_devices(usable.values())).items():
            if node in usable:
                yield Cordon(node, usable[node].name, QUARANTINE, why, now + DEVICE_RECOVERY, "device")
