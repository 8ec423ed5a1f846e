"""The controller's job repository, with lease fencing and optimistic concurrency.

Each decision is one transaction that checks the lease term and the row version, then writes rows and events. The API
reads through queries.py and writes through requests.py.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate

import msgspec
import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.control.health.failure import was_excused
from service.control.lifecycle.draft import Decision
from service.control.lifecycle.goodput import find_disruptions, measure_generations
from service.control.state.job import Event, Generation, GenerationState, Host, HostState, PastFailure, Phase, Snapshot
from service.control.state.observation import Node
from service.errors import Fenced
from service.store import tables as t
from service.store.engine import autocommit, insert_many, reading
from service.store.job_state.cleanup import find_deleted_hosts
from service.store.job_state.continuation import derive_continuation
from service.store.job_state.last_events import TROUBLE_PARTS
from service.store.job_state.webhook_outbox import enqueue_job_end
from service.store.lease import writing_as_leader
from service.store.repository import lock_job_if_exists
from service.store.resources.usage import record_host_usage
from service.store.rows import (
    Row,
    columns_of,
    generation_from,
    host_from,
    job_from,
    message_from,
    row_of_generation,
    row_of_host,
    row_of_job,
)
from workers.common.messages.reason import NOTHING, parts_of
from workers.common.spec.model import FAILURES, Resources

PLANNED = GenerationState.PLANNED
Usage = Mapping[str, tuple[float, int]]
"""A node's resource usage by job: (cores, bytes)."""

# Hot-path statements are built once, because building them takes longer than executing them.
OF: sa.BindParameter[str] = sa.bindparam("of")
IS_ACTIVE = t.jobs.c.phase.in_([sa.literal(phase.value) for phase in Phase if not phase.is_terminal])
"""NOT IN would not use the index. With plain values, SQLAlchemy would render the list for each execution."""
VERSIONS = sa.select(*t.jobs.c["id", "version", "desired_version"]).where(IS_ACTIVE).order_by(t.jobs.c.created)
UPDATE_JOB = sa.update(t.jobs).where(
    t.jobs.c.id == OF,
    t.jobs.c.version == sa.bindparam("read_version"),
    t.jobs.c.desired_version == sa.bindparam("read_desired_version"),
)
JOB = (
    sa.select(t.jobs, TROUBLE_PARTS, *t.sweeps.trials.c["sweep", "cause", "cause_parts"])
    .outerjoin_from(t.jobs, t.sweeps.trials, t.sweeps.trials.c.job == t.jobs.c.id)
    .where(t.jobs.c.id == OF)
)
GENERATIONS = (
    sa.select(t.generations)
    .where(t.generations.c.job == OF, t.generations.c.number >= sa.bindparam("first"))
    .order_by(t.generations.c.number)
)
IS_EXISTING_HOST = (t.hosts.c.job == OF) & (t.hosts.c.state != HostState.GONE.value)
HOSTS = sa.select(t.hosts).where(IS_EXISTING_HOST).order_by(t.hosts.c.number)
UPDATE_HOST = sa.update(t.hosts).where(t.hosts.c.job == OF, t.hosts.c.number == sa.bindparam("host"))
DRAINED = sa.select(t.hosts.c.drained).where(t.hosts.c.job == OF, t.hosts.c.number == sa.bindparam("host"))
DRILLED_GENERATIONS = sa.select(t.strikes.c.generation).where(t.strikes.c.job == OF)


@dataclass(frozen=True, slots=True)
class Versioned:
    """A snapshot, and the versions at which its job's row was read."""

    snapshot: Snapshot
    version: int
    """Counts the controller's writes."""
    desired_version: int
    """Counts the API's writes."""
    generations: tuple[Generation, ...] = ()
    """All of the job's generations. There can be thousands, so a commit reloads only those it may have changed."""


@dataclass(frozen=True, slots=True)
class RankRow:
    """A rank's status for the API. A joining rank has no rank number or micro-batches yet."""

    host: int
    rank: int | None
    generation: int
    first_shard: int | None
    end_shard: int | None
    node: str
    pid: int
    state: str
    shard_seconds: float = 0.0
    reduce_share: float = 0.0
    """Fraction of a step spent in all-reduce, including the wait for peers."""
    bubble_share: float = 0.0
    """Fraction of a step spent in the pipeline bubble."""
    memory: int = 0
    """Memory use in bytes."""


@dataclass(frozen=True, slots=True)
class QueueRow:
    """A waiting job's status for the API."""

    job: str
    position: int
    held_by: str
    starts_at: datetime | None


class JobStore:
    """The controller's repository, fenced by its term."""

    def __init__(self, engine: Engine, term: int) -> None:
        self._engine = engine
        self.term = term

    def versions(self) -> dict[str, tuple[int, int]]:
        """Return (version, desired version) of each job that has not ended. Cheap: called several times a second."""
        with autocommit(self._engine) as connection:
            return {row.id: (row.version, row.desired_version) for row in connection.execute(VERSIONS)}

    def load(self, job: str) -> Versioned:
        """Return all rows that a decision about the job reads."""
        with reading(self._engine) as connection:
            return _load(connection, job)

    def held(self, job: str) -> tuple[str, Resources, tuple[str, ...]]:
        """Return the team, the resources per rank and the hosts' nodes, for a job that `load` cannot parse."""
        hosts = sa.select(t.hosts.c.node).where(t.hosts.c.job == job, t.hosts.c.state != HostState.GONE.value)
        with reading(self._engine) as connection:
            team, spec = connection.execute(sa.select(t.jobs.c.team, t.jobs.c.spec).where(t.jobs.c.id == job)).one()
            nodes = tuple(connection.scalars(hosts))
        known = {name: value for name, value in spec.get("resources", {}).items() if name in Resources.model_fields}
        return team, Resources.model_construct(**known), nodes

    def commit(self, before: Versioned, decision: Decision, now: datetime) -> Versioned:
        """Commit a decision if it changes anything, and return the new rows. Raises Fenced on a concurrent update."""
        old = before.snapshot
        decided = decision.job, decision.generation, decision.next, decision.hosts
        is_same = decided == (old.job, old.generation, old.next, old.hosts)
        is_same_code = parts_of(decision.job.reason) == parts_of(old.job.reason)  # `==` above compares only their texts
        if is_same and is_same_code and not decision.events:
            return before
        job = decision.job.id
        with writing_as_leader(self._engine, self.term) as connection:
            self._update_job(connection, before, decision, now)
            # Generations that end are written first: an index refuses two live generations of a job.
            written = [
                item
                for item in (*decision.closed, decision.generation, decision.next)
                if item is not None and item not in (old.generation, old.next)
            ]
            for generation in written:
                self._put_generation(connection, job, generation, old)
            hosts = old.hosts
            if decision.hosts != old.hosts:
                _put_hosts(connection, job, decision.hosts, old.hosts)
                # Snapshots omit the hosts that are gone, so each is recorded once.
                gone = [host for host in decision.hosts if host.state is HostState.GONE]
                record_host_usage(connection, decision.job, gone, now)
                hosts = tuple(host for host in decision.hosts if host.state is not HostState.GONE)
            _add_events(connection, job, decision.job.generation, decision.events, now)
            if decision.job.phase.is_terminal:  # the job will not be reconciled again
                connection.execute(sa.delete(t.ranks).where(t.ranks.c.job == job))
                if not old.job.phase.is_terminal:
                    enqueue_job_end(connection, decision.job, now)
            first = min((item.number for item in written), default=old.last + 1)
            unchanged = [item for item in before.generations if item.number < first]
            return _load(connection, job, unchanged, hosts)

    def _update_job(self, connection: Connection, before: Versioned, decision: Decision, now: datetime) -> None:
        read = {"of": decision.job.id, "read_version": before.version, "read_desired_version": before.desired_version}
        values = row_of_job(decision.job) | {"version": before.version + 1, "changed": now}
        if connection.execute(UPDATE_JOB, read | values).rowcount != 1:
            raise Fenced(f"job {decision.job.id} changed while it was decided")

    def _put_generation(self, connection: Connection, job: str, generation: Generation, old: Snapshot) -> None:
        row = row_of_generation(job, generation)
        if generation.number <= old.last:
            where = (t.generations.c.job == job, t.generations.c.number == generation.number)
            connection.execute(sa.update(t.generations).where(*where), row)
        else:
            connection.execute(sa.insert(t.generations), row)

    def add_events(self, job: str, generation: int, events: Sequence[Event], now: datetime) -> None:
        """Add events that do not come with a decision, such as a divergence. Those of a deleted job are dropped."""
        if not events:
            return
        with writing_as_leader(self._engine, self.term) as connection:
            if lock_job_if_exists(connection, job):
                _add_events(connection, job, generation, events, now)

    def show_ranks(self, job: str, ranks: Sequence[RankRow], shown: Sequence[RankRow] | None = None) -> None:
        """Replace a job's rank status rows. Given the stored ones in `shown`, write only those that differ."""
        outdated = sa.delete(t.ranks).where(t.ranks.c.job == job)
        if shown is not None:
            unchanged = set(shown).intersection(ranks)
            ranks = [rank for rank in ranks if rank not in unchanged]
            # A new rank may have a row too, if a failover has undone its deletion.
            changed = {rank.host for rank in (*shown, *ranks) if rank not in unchanged}
            outdated = outdated.where(t.ranks.c.host.in_(changed))
        with writing_as_leader(self._engine, self.term) as connection:
            connection.execute(outdated)
            if ranks:
                rows = [{name: getattr(rank, name) for name in RankRow.__slots__} | {"job": job} for rank in ranks]
                insert_many(connection, t.ranks, rows)

    def show_queue(self, rows: Sequence[QueueRow]) -> None:
        """Replace the queue's status rows."""
        with writing_as_leader(self._engine, self.term) as connection:
            connection.execute(sa.delete(t.queue))
            if rows:
                values = [{name: getattr(row, name) for name in QueueRow.__slots__} for row in rows]
                connection.execute(sa.insert(t.queue), values)

    def drained(self, job: str, host: int) -> int:
        """Return the number of the last record taken from a host."""
        with autocommit(self._engine) as connection:
            return connection.scalar(DRAINED, {"of": job, "host": host}) or 0

    def show_nodes(self, nodes: Sequence[Node], now: datetime, usage: Mapping[str, Usage] | None = None) -> None:
        """Replace the node status rows. `usage` holds each job's resource usage, by node."""
        with writing_as_leader(self._engine, self.term) as connection:
            connection.execute(sa.delete(t.nodes))
            if rows := [_row_of_node(node, (usage or {}).get(node.id, {}), now) for node in nodes]:
                connection.execute(sa.insert(t.nodes), rows)

    def load_next_hosts(self, jobs: Collection[str]) -> dict[str, int]:
        """Return the first unused host number of those jobs that exist."""
        wanted = sa.select(t.jobs.c.id, t.jobs.c.next_host).where(t.jobs.c.id.in_(list(jobs)))
        with autocommit(self._engine) as connection:
            return {row.id: row.next_host for row in connection.execute(wanted)}

    def gone_hosts(self, jobs: Collection[str]) -> dict[tuple[str, int], str]:
        """Return the node of each host of these jobs that is gone, by its job and number."""
        wanted = sa.select(t.hosts.c.job, t.hosts.c.number, t.hosts.c.node)
        wanted = wanted.where(t.hosts.c.job.in_(list(jobs)), t.hosts.c.state == HostState.GONE.value)
        with reading(self._engine) as connection:
            gone = {(row.job, row.number): row.node for row in connection.execute(wanted)}
            return gone | find_deleted_hosts(connection, jobs)


def _put_hosts(connection: Connection, job: str, hosts: Sequence[Host], stored: Sequence[Host]) -> None:
    """Insert the new hosts and update the changed ones, with one statement each."""
    known = {host.number: host for host in stored}
    if new := [host for host in hosts if host.number not in known]:
        nodes = sa.select(t.nodes.c.id, t.nodes.c.name).where(t.nodes.c.id.in_({host.node for host in new}))
        names = {row.id: row.name for row in connection.execute(nodes)}
        rows = [row_of_host(job, host) | {"node_name": names.get(host.node)} for host in new]
        connection.execute(sa.insert(t.hosts), rows)
    if changed := [host for host in hosts if host.number in known and host != known[host.number]]:
        connection.execute(UPDATE_HOST, [row_of_host(job, host) | {"of": job, "host": host.number} for host in changed])


def _row_of_node(node: Node, usage: Usage, now: datetime) -> Row:
    return columns_of("closed", node.closed) | {
        "id": node.id,
        "name": node.name,
        "total": dict(node.total),
        "is_alive": node.is_alive,
        "leaves_by": node.notice.by if node.notice else None,
        "labels": dict(node.labels),
        "devices": msgspec.to_builtins(node.devices),
        "release": node.release,
        "usage": dict(usage),
        "seen": now,
    }


def _load(
    connection: Connection, job: str, known: Sequence[Generation] = (), hosts: tuple[Host, ...] | None = None
) -> Versioned:
    """Load a job's rows, except for the leading generations in `known`, and the hosts if they are given."""
    parameters = {"of": job}
    row = connection.execute(JOB, parameters).mappings().one()
    first_unknown = known[-1].number + 1 if known else 0
    rest = connection.execute(GENERATIONS, parameters | {"first": first_unknown}).mappings()
    loaded = (*known, *(generation_from(item) for item in rest))
    if hosts is None:
        hosts = tuple(host_from(item) for item in connection.execute(HOSTS, parameters).mappings())
    current = next((item for item in reversed(loaded) if item.number == row["generation"]), None)
    planned = next((item for item in loaded if item.number > row["generation"] and item.state is PLANNED), None)
    drilled = set(connection.scalars(DRILLED_GENERATIONS, parameters))
    highest_steps = accumulate((_get_last_step(item, row["step"]) for item in loaded), max)
    # Neither a drill nor a bad node costs a retry.
    failures = tuple(
        PastFailure(item.outcome, int(item.seconds.get("cause_step", -1)), item.cause, highest_step, _count_steps(item))
        for item, highest_step in zip(loaded, highest_steps, strict=True)
        if item.outcome in FAILURES and item.number not in drilled and not was_excused(item.cause)
    )
    last = loaded[-1].number if loaded else 0
    previous_live = next((item for item in reversed(loaded) if item.number < row["generation"] and item.live_at), None)
    stored = job_from(row)
    is_resumable = stored.spec.depends_on_ranks and derive_continuation(connection, stored).is_resumable
    snapshot = Snapshot(
        stored,
        current,
        hosts,
        failures,
        planned,
        last,
        measure_generations(loaded),
        row["generation"] in drilled,
        previous_live,
        is_resumable,
        row["changed"],
        find_disruptions(loaded)[1],
        row["sweep"] or "",
        message_from(row, "cause") if row["cause"] else NOTHING,
    )
    return Versioned(snapshot, row["version"], row["desired_version"], loaded)


def _get_last_step(generation: Generation, job_step: int) -> int:
    """Return the last step of a generation. One that has lost a rank ends only when its successor trains."""
    return job_step if generation.state is GenerationState.LIVE else generation.ended_step or 0


def _count_steps(generation: Generation) -> int:
    return max(0, (generation.ended_step or 0) - (generation.from_step or 0)) if generation.live_at else 0


def _has_event(connection: Connection, job: str, event: Event) -> bool:
    same = sa.select(t.events.c.id).filter_by(job=job, kind=event.kind, text=str(event.text))
    return connection.scalar(same) is not None


def _add_events(connection: Connection, job: str, generation: int, events: Iterable[Event], now: datetime) -> None:
    for item in events:
        if item.kind == "NOTE" and _has_event(connection, job, item):
            continue
        values = {"job": job, "generation": generation, "at": now, "kind": item.kind}
        connection.execute(sa.insert(t.events), values | columns_of("text", item.text))
