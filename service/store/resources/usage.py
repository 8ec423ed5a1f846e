"""Usage accounting: the resources that each team and user has reserved over time.

A host reserves one rank's resources from its launch until it is gone. Gone hosts are in `usage_records` and
`usage_totals`, and live hosts are read from `hosts`. One transaction moves a host, so no reader counts it twice.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import chain
from threading import Lock
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.control.state.job import Host, HostState, Job, Phase
from service.control.state.teams import Amounts
from service.store import tables as t
from service.store.engine import reading
from service.store.resources.time_buckets import TimeBuckets
from service.store.tables.accounting import usage_records as records
from service.store.tables.accounting import usage_totals as totals
from workers.common.spec.model import Resources

Account = tuple[str, str, str]
"""Team, owner and resource."""
Grouping = Literal["team", "user", "job"]
GROUP_COLUMNS: dict[Grouping, tuple[str, ...]] = {
    "team": ("team",),
    "user": ("team", "owner"),
    "job": ("team", "owner", "job", "job_name"),
}
MAX_HALF_LIVES = 30
"""Age beyond which a record is negligible in the decayed mean: its weight is below 1e-9."""

IS_LIVE_HOST = (t.hosts.c.job == t.jobs.c.id) & (t.hosts.c.state != HostState.GONE.value)
IS_ACTIVE_JOB = t.jobs.c.phase.in_([phase.value for phase in Phase if not phase.is_terminal])  # uses the index
PLANNED_AT = (
    sa.select(t.generations.c.planned_at)
    .where(t.generations.c.job == t.hosts.c.job, t.generations.c.number == t.hosts.c.generation)
    .scalar_subquery()
)
LAUNCHED_AT = sa.func.coalesce(t.hosts.c.wanted_at, PLANNED_AT)  # rows of the first release have no wanted_at
LIVE_HOSTS = sa.select(t.hosts.c.job, LAUNCHED_AT).where(
    t.hosts.c.job.in_(sa.select(t.jobs.c.id).where(IS_ACTIVE_JOB)), t.hosts.c.state != HostState.GONE.value
)
LIVE_JOBS = sa.select(
    t.jobs.c.id, t.jobs.c.name, t.jobs.c.team, t.jobs.c.owner, t.jobs.c.spec["resources"].label("resources")
).where(IS_ACTIVE_JOB, sa.exists().where(IS_LIVE_HOST))


@dataclass(frozen=True, slots=True)
class Reservation:
    """One resource of a live host. `started` is in Unix seconds."""

    team: str
    owner: str
    job: str
    job_name: str
    resource: str
    amount: float
    started: float

    @property
    def account(self) -> Account:
        """The account that is charged."""
        return self.team, self.owner, self.resource


class UsageStore:
    """Reads usage for reports and fair sharing."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._counters: dict[Account, float] = {}
        self._counters_lock = Lock()

    def load_past_usage(self, now: datetime, half_life: float) -> dict[tuple[str, str], Amounts]:
        """Return the exponentially decayed mean of the reserved resources by (team, owner), including live hosts.

        A constant reservation of 4 CPUs converges to {"CPU": 4}, and reaches half of that after `half_life` seconds.
        With the configured half-life, the cost does not depend on the length of the history.
        """
        end = now.timestamp()
        with reading(self._engine) as connection:
            means = _load_means(connection, end, half_life)
            for live in _load_reservations(connection, now):
                means[live.account] += live.amount * _weigh_interval(live.started, end, end, half_life)
        usage: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
        for (team, owner, resource), mean in means.items():
            usage[team, owner][resource] = mean
        return dict(usage)

    def load_allocated(self, now: datetime) -> dict[str, Amounts]:
        """Return the resources that each team's hosts reserve now."""
        allocated: dict[str, dict[str, float]] = defaultdict(dict)
        with reading(self._engine) as connection:
            for live in _load_reservations(connection, now):
                of_team = allocated[live.team]
                of_team[live.resource] = round(of_team.get(live.resource, 0.0) + live.amount, 6)
        return dict(allocated)

    def load_counters(self, now: datetime) -> dict[Account, float]:
        """Return the resource-seconds of all time. No value is lower than in an earlier call."""
        with reading(self._engine) as connection:
            seconds = {(row.team, row.owner, row.resource): row.seconds for row in connection.execute(totals.select())}
            for live in _load_reservations(connection, now):
                elapsed = max(0.0, now.timestamp() - live.started)
                seconds[live.account] = seconds.get(live.account, 0.0) + live.amount * elapsed
        # A clock that is set back, or a host whose exit is committed late, lowers the sum. Prometheus would take that
        # for a counter reset, and count the whole history again.
        with self._counters_lock:
            self._counters = {key: max(value, self._counters.get(key, 0.0)) for key, value in seconds.items()}
            return dict(self._counters)

    def has_usage(self, team: str) -> bool:
        """Return whether any usage of the team has been recorded."""
        with reading(self._engine) as connection:
            return bool(connection.scalar(sa.select(sa.exists().where(totals.c.team == team))))

    def sum_usage(
        self, by: Grouping, since: datetime, until: datetime, now: datetime, teams: Collection[str] | None = None
    ) -> dict[tuple[str, ...], Amounts]:
        """Return the resource-seconds within [since, until), keyed by GROUP_COLUMNS[by]. Live hosts count up to now."""
        start = since.timestamp()
        end = until.timestamp()
        usage: dict[tuple[str, ...], dict[str, float]] = defaultdict(dict)
        with reading(self._engine) as connection:
            for *key, resource, seconds in connection.execute(_select_sums(by, start, end, teams)):
                usage[tuple(key)][resource] = seconds
            for live in _load_reservations(connection, now):
                overlap = min(end, now.timestamp()) - max(start, live.started)
                is_selected = teams is None or live.team in teams
                if overlap > 0 and is_selected:
                    group = usage[tuple(getattr(live, name) for name in GROUP_COLUMNS[by])]
                    group[live.resource] = group.get(live.resource, 0.0) + live.amount * overlap
        return dict(usage)

    def find_start(self, now: datetime) -> float:
        """Return when the first reservation began, in Unix seconds, or now if there has been none."""
        with reading(self._engine) as connection:
            first: float = connection.scalar(sa.select(sa.func.min(records.c.started))) or now.timestamp()
            return min([first, *(live.started for live in _load_reservations(connection, now))])

    def load_history(
        self, buckets: TimeBuckets, now: datetime, teams: Collection[str] | None
    ) -> dict[tuple[str | None, str], list[float]]:
        """Return the mean reservation per bucket by (team, resource). Teams outside `teams` are summed under None."""
        past = sa.select(*records.c["team", "resource", "amount", "started", "ended"])
        past = past.where(records.c.ended > buckets.start, records.c.started < buckets.end)
        means: dict[tuple[str | None, str], list[float]] = defaultdict(lambda: [0.0] * buckets.count)
        with reading(self._engine) as connection:
            running = [
                (live.team, live.resource, live.amount, live.started, now.timestamp())
                for live in _load_reservations(connection, now)
            ]
            for team, resource, amount, started, ended in chain(running, connection.execute(past)):
                key = team if teams is None or team in teams else None, resource
                for index, fraction in buckets.split_interval(started, ended):
                    means[key][index] += amount * fraction
        return dict(means)


def record_host_usage(connection: Connection, job: Job, hosts: Iterable[Host], now: datetime) -> None:
    """Record the reservations of hosts, in the transaction that marks them as gone."""
    by_end: dict[float, dict[int, float]] = defaultdict(dict)
    for host in hosts:
        started = (host.wanted_at or _load_launch_time(connection, job.id, host.number) or now).timestamp()
        until = host.lost_at if host.fault == "PREEMPTED" and host.lost_at else now  # excludes the service's downtime
        if until.timestamp() > started:  # otherwise the clock was set back
            by_end[until.timestamp()][host.number] = started
    for ended, starts in sorted(by_end.items()):
        _record_intervals(connection, job, starts, ended)


def _load_launch_time(connection: Connection, job: str, host: int) -> datetime | None:
    wanted = sa.select(LAUNCHED_AT).where(t.hosts.c.job == job, t.hosts.c.number == host)
    launched_at: datetime | None = connection.scalar(wanted)
    return launched_at


def _record_intervals(connection: Connection, job: Job, starts: Mapping[int, float], ended: float) -> None:
    """Record the reservations of hosts that ended together, given their start times by host number."""
    # The shared lock excludes a concurrent change of the half-life.
    half_life = connection.execute(sa.select(t.scheduler.c.half_life).with_for_update(read=True)).scalar_one()
    shared = {"job": job.id, "job_name": job.spec.name, "team": job.team, "owner": job.owner, "ended": ended}
    rows = [shared | {"host": host, "started": started} for host, started in starts.items()]
    seconds = sum(ended - started for started in starts.values())
    weight = sum(_weigh_interval(started, ended, ended, half_life) for started in starts.values())
    for resource, amount in job.spec.resources.wanted().items():
        connection.execute(records.insert(), [row | {"resource": resource, "amount": amount} for row in rows])
        _add_to_total(connection, (job.team, job.owner, resource), amount * seconds, amount * weight, ended, half_life)


def recompute_means(connection: Connection, half_life: float) -> None:
    """Recompute the stored means from the records, in the transaction that changes the half-life."""
    latest = connection.scalar(sa.select(sa.func.max(totals.c.mean_at))) or 0.0
    connection.execute(totals.update().values(mean=0.0, mean_at=latest))
    for account, mean in _compute_means(connection, latest, half_life).items():
        connection.execute(totals.update().where(_match_account(account)).values(mean=mean))


def _add_to_total(
    connection: Connection, account: Account, seconds: float, mean: float, now: float, half_life: float
) -> None:
    old = connection.execute(totals.select().where(_match_account(account))).one_or_none()
    if old is None:  # only the leading controller inserts
        connection.execute(totals.insert().values((*account, seconds, mean, now)))
        return
    mean += old.mean * _decay(now - old.mean_at, half_life)
    values = {"seconds": old.seconds + seconds, "mean": mean, "mean_at": now}
    connection.execute(totals.update().where(_match_account(account)).values(values))


def _match_account(account: Account) -> sa.ColumnElement[bool]:
    team, owner, resource = account
    return (totals.c.team == team) & (totals.c.owner == owner) & (totals.c.resource == resource)


def _decay(age: float, half_life: float) -> float:
    return float(0.5 ** (max(0.0, age) / half_life))


def _weigh_interval(started: float, ended: float, now: float, half_life: float) -> float:
    """Return an interval's weight in the decayed mean. All of the past weighs 1."""
    return _decay(now - ended, half_life) - _decay(now - started, half_life)


def _load_means(connection: Connection, now: float, half_life: float) -> defaultdict[Account, float]:
    """Return the decayed means of the hosts that are gone."""
    if half_life != connection.scalar(sa.select(t.scheduler.c.half_life)):
        return _compute_means(connection, now, half_life)
    means: defaultdict[Account, float] = defaultdict(float)
    for row in connection.execute(totals.select()):
        means[row.team, row.owner, row.resource] = row.mean * _decay(now - row.mean_at, half_life)
    return means


def _compute_means(connection: Connection, now: float, half_life: float) -> defaultdict[Account, float]:
    columns = records.c["team", "owner", "resource", "amount", "started", "ended"]
    recent = sa.select(*columns).where(records.c.ended > now - MAX_HALF_LIVES * half_life)
    means: defaultdict[Account, float] = defaultdict(float)
    for team, owner, resource, amount, started, ended in connection.execute(recent):
        means[team, owner, resource] += amount * _weigh_interval(started, ended, now, half_life)
    return means


def _select_sums(by: Grouping, start: float, end: float, teams: Collection[str] | None) -> sa.Select[Any]:
    started = sa.case((records.c.started < start, start), else_=records.c.started)
    ended = sa.case((records.c.ended > end, end), else_=records.c.ended)
    keys = [records.c[name] for name in (*GROUP_COLUMNS[by], "resource")]
    sums = sa.select(*keys, sa.func.sum(records.c.amount * (ended - started))).group_by(*keys)
    sums = sums.where(records.c.ended > start, records.c.started < end)
    return sums if teams is None else sums.where(records.c.team.in_(list(teams)))


def _load_reservations(connection: Connection, now: datetime) -> Iterator[Reservation]:
    jobs = {row.id: row for row in connection.execute(LIVE_JOBS)}
    amounts = {job.id: Resources.model_construct(**(job.resources or {})).wanted() for job in jobs.values()}
    for job_id, launched_at in connection.execute(LIVE_HOSTS).all():
        job = jobs[job_id]
        started = (launched_at or now).timestamp()
        for resource, amount in amounts[job_id].items():
            yield Reservation(job.team, job.owner, job.id, job.name, resource, amount, started)
