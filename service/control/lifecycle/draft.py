"""The result of reconciling one job: its new state and events (`Decision`), and their mutable builder (`Draft`)."""

from collections.abc import Container, Iterable, KeysView, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from service.control.health.failure import Cause
from service.control.health.nodes import MISCOMPUTES, OUTVOTED
from service.control.state.job import MOVES, Event, Generation, GenerationState, Host, HostState, Job, Phase, Snapshot
from service.control.state.observation import Notice, Seen
from service.errors import InvalidTransition
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, is_repeat, kinds_in
from workers.common.spec.model import Layout


@dataclass(frozen=True, slots=True)
class Decision:
    """The rows to commit and the events that explain them."""

    job: Job
    generation: Generation | None
    hosts: tuple[Host, ...]
    events: tuple[Event, ...] = ()
    requeue_time: datetime | None = None
    """When to reconcile again even if nothing has changed."""
    next: Generation | None = None
    closed: tuple[Generation, ...] = ()
    """Generations that this decision ends, other than the job's current and next one."""


@dataclass(slots=True)
class Draft:
    """Mutable builder for a `Decision`."""

    job: Job
    generation: Generation | None
    hosts: tuple[Host, ...]
    seen: Seen
    now: datetime
    snapshot: Snapshot
    events: list[Event]
    requeue_time: datetime | None = None
    next: Generation | None = None
    closed: list[Generation] = field(default_factory=list)
    _wanted_hosts: tuple[tuple[Host, ...], KeysView[int]] = ((), {}.keys())
    """Cache for `wanted_hosts`: the hosts of the last call, and the result."""

    def emit(self, kind: str, text: Reason) -> None:
        """Add an event."""
        self.events.append(Event(kind, text))

    def move(self, phase: Phase, reason: Reason, **changes: Any) -> None:
        """Change the job's phase and emit an event. Raises InvalidTransition if MOVES does not allow the transition."""
        if phase not in MOVES[self.job.phase]:
            raise InvalidTransition(f"job {self.job.id} cannot go from {self.job.phase} to {phase} ({reason})")
        if phase.is_terminal:
            changes["is_suspended"] = False
        self.job = replace(self.job, phase=phase, reason=reason, **changes)
        self.emit(phase.value, reason)

    def explain(self, kind: str, reason: Reason) -> None:
        """Set the job's status reason, and emit an event if it changed.

        A change in free capacity alone emits no event, because a job may be queued for days.
        """
        is_new = not is_repeat(reason, self.job.reason)
        if is_new:
            kinds = kinds_in(reason)
            if Code.FREE in kinds:
                is_new = kinds != kinds_in(self.job.reason)
        self.job = replace(self.job, reason=reason)  # even if equal: earlier releases stored no message arguments
        if is_new:
            self.emit(kind, reason)

    def requeue_at(self, when: datetime) -> None:
        """Requeue the job no later than `when`."""
        self.requeue_time = when if self.requeue_time is None else min(self.requeue_time, when)

    def awaits(self, deadline: datetime) -> bool:
        """Return whether the deadline lies ahead, and requeue the job for it if so."""
        if self.now < deadline:
            self.requeue_at(deadline)
        return self.now < deadline

    def start_timeout(self, since: datetime) -> datetime:
        """Return when a timeout starts: at `since`, or again after an outage of the control plane or of a disk."""
        return max(since, self.seen.blocked_at or since)

    def awaits_backoff(self) -> bool:
        """Return whether the job is in backoff, and requeue it for the end if so."""
        if self.job.not_before is None or not self.job.is_in_backoff(self.now):
            return False
        return self.awaits(self.job.not_before)

    @property
    def next_number(self) -> int:
        """The number for the next generation."""
        return self.snapshot.last + 1

    def close_next(self, outcome: str, cause: Reason) -> None:
        """End the planned generation, if there is one, before any rank has trained in it."""
        if self.next is not None:
            ended = replace(self.next, state=GenerationState.ENDED, ended_at=self.now, outcome=outcome, cause=cause)
            self.closed.append(ended)
            self.next = None

    def launch(self, generation: int, places: Sequence[tuple[str, int]], ahead: Layout | None = None) -> list[Host]:
        """Add and return one new host per (node, mesh position).

        If `ahead` is given, the hosts are built for that upcoming layout and have no rank in the current one.
        """
        hosts = []
        for number, (node, mesh_position) in enumerate(places, self.job.next_host):
            host = Host(number, generation, node, wanted_at=self.now, mesh_position=mesh_position)
            if ahead is not None:
                host = replace(
                    host, next_layout=ahead, next_mesh_position=mesh_position, next_since=self.now, is_ahead=True
                )
            hosts.append(host)
        self.hosts = (*self.hosts, *hosts)
        self.job = replace(self.job, next_host=self.job.next_host + len(hosts))
        return hosts

    def select_unused(self, offered: Sequence[str]) -> list[str]:
        """Return the offered nodes, without those that hosts launched by this decision have taken."""
        unused = list(offered)
        for host in self.hosts:
            if host.number >= self.snapshot.job.next_host:
                unused.remove(host.node)
        return unused

    def update_hosts(self, changed: Iterable[Host]) -> None:
        """Replace the rows that have the numbers of these hosts."""
        by_number = {host.number: host for host in changed}
        self.hosts = tuple(by_number.get(host.number, host) for host in self.hosts)

    def select_hosts(self, numbers: Container[int]) -> list[Host]:
        """Return the rows of these hosts."""
        return [host for host in self.hosts if host.number in numbers]

    def terminate(self, *numbers: int) -> None:
        """Mark hosts for termination. This is irreversible."""
        wanted = [host for host in self.select_hosts(numbers) if host.state is HostState.WANTED]
        self.update_hosts(replace(host, state=HostState.DOOMED) for host in wanted)

    def mark_for_eviction(self, number: int, notice: Notice) -> None:
        """Mark a host for eviction as soon as the job can continue without it."""
        hosts = self.select_hosts([number])
        step = self.job.step
        self.update_hosts(replace(host, leaves=notice.why, leaves_by=notice.by, leaves_from=step) for host in hosts)

    def record_faults(self, causes: Mapping[int, Cause]) -> None:
        """Record the failure kind of each lost host, as input to node quarantine (health/nodes.py)."""
        kinds = {number: cause.kind for number, cause in causes.items()}
        kinds |= {number: OUTVOTED for cause in causes.values() for number in cause.audited.outvoted}
        kinds |= {number: MISCOMPUTES for cause in causes.values() for number in cause.audited.faulty}
        self.update_hosts(
            replace(host, fault=host.fault or kinds[host.number], lost_at=host.lost_at or self.now)
            for host in self.select_hosts(kinds)
        )

    def evicted(self) -> frozenset[int]:
        """Return the wanted hosts that are marked for eviction."""
        return frozenset(host.number for host in self.hosts if host.leaves and host.state is HostState.WANTED)

    def wanted_hosts(self) -> KeysView[int]:
        """Return the numbers of the wanted hosts, in their order."""
        if self._wanted_hosts[0] is not self.hosts:  # cached: called once per host, and there may be hundreds
            wanted = dict.fromkeys(host.number for host in self.hosts if host.state is HostState.WANTED)
            self._wanted_hosts = self.hosts, wanted.keys()
        return self._wanted_hosts[1]

    @property
    def live(self) -> Generation:
        """The current generation; only in phases in which there is one."""
        assert self.generation is not None, "the phase implies a generation"
        return self.generation

    @property
    def committed_step(self) -> int:
        """The latest step committed by this generation, which is below the job's step while steps are redone."""
        if self.job.replaying_from is None:
            return self.job.step
        ranks = [report.rank for report in self.seen.reports(self.live.hosts)]
        steps = [rank.step for rank in ranks if rank.generation == self.live.number]
        return max(steps, default=self.job.replaying_from)

    @property
    def generation_steps(self) -> int:
        """The number of steps that this generation has committed."""
        return self.committed_step - (self.live.from_step or 0)
