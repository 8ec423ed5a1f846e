"""Read-only database queries for the API, with snapshot isolation."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.control.lifecycle.goodput import compute_kept_share, measure_throughput, summarize_goodput
from service.control.scheduling.holders import held_by, waits_for_capacity
from service.control.state.idle_time import get_end, is_stalled
from service.control.state.job import TRAINS, Generation, GenerationState, Job, Phase
from service.control.state.replicas import locate_partition
from service.errors import NotFound
from service.store import tables as t
from service.store.disks import SCRATCH_KEY, Disk, DiskMonitor, add_disk_problem, describe_scratch, mark_etag
from service.store.engine import autocommit, reading, writing
from service.store.job_state.continuation import describe_continuation
from service.store.job_state.job_columns import encode_columns
from service.store.job_state.last_events import CONFORMANCE, SUSPENSION, TROUBLE_PARTS, with_suspension
from service.store.job_state.listing import Listing, build_filters, find_page
from service.store.job_state.relatives import find_relatives
from service.store.job_state.summary import Summary, summarize
from service.store.job_state.trial_jobs import SWEEP, TRIAL_NUMBER, summarize_sweeps, with_trial
from service.store.repository import Repository, Rows, load_discarded_steps, load_generations
from service.store.resources.allocations import holders, jobs_by_node, merge_hidden_jobs
from service.store.resources.penalties import load_penalties
from service.store.rows import STORED_DEFAULTS, columns_of, job_from, layout_from, message_from, spec_in_layout
from service.store.telemetry.logs import Wanted, find_lines
from service.store.telemetry.metrics import Series, find_names, find_points, split_non_finite
from service.store.telemetry.sources import find_sources, list_other_sources_metrics
from workers.common.jobfolder.command import is_plain_script
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.spec.model import Layout

JOB_COLUMNS = (
    "id",
    "name",
    "created",
    "changed",
    "phase",
    "reason",
    "reason_parts",
    "step",
    "steps_total",
    "epoch",
    "samples",
    "generation",
    "replaying_from",
    "desired_run",
    "desired_ranks",
    "desired_paused",
    "desired_layout",
    "metrics",
    "result",
    "failure",
    "spec",
    "layout",
    "whole_layout",
    "refused_layout",
    "version",
    "desired_version",
    "trouble",
    "owner",
    "team",
    "desired_priority",
    "is_suspended",
    "note",
)
LAST_HEARTBEAT = sa.select(sa.func.max(t.nodes.c.seen))
HEADS = sa.select(t.jobs.c.id, t.jobs.c.version, t.jobs.c.desired_version, t.jobs.c.owner, t.jobs.c.team).where(
    t.jobs.c.id.in_(sa.bindparam("jobs", expanding=True))
)
OF: sa.BindParameter[str] = sa.bindparam("of")
STATUSES = sa.select(
    *t.jobs.c[JOB_COLUMNS],
    LAST_HEARTBEAT.scalar_subquery().label("looked"),
    TROUBLE_PARTS,
    *CONFORMANCE,
    *SUSPENSION,
    SWEEP,
    TRIAL_NUMBER,
)
STATUS = STATUSES.where(t.jobs.c.id == OF)
RANKS = (
    sa.select(*(column for column in t.ranks.c if column.name != "job"))
    .add_columns(sa.func.coalesce(t.nodes.c.name, t.ranks.c.node).label("node_name"))
    .outerjoin(t.nodes, t.nodes.c.id == t.ranks.c.node)
    .where(t.ranks.c.job == OF)
)
LIVE_RANKS = RANKS.where(t.ranks.c.rank.is_not(None)).order_by(t.ranks.c.rank)
NEWCOMERS = RANKS.where(t.ranks.c.rank.is_(None)).order_by(t.ranks.c.host)
LIVE_LAYOUT = (
    sa.select(t.jobs.c.spec, t.jobs.c.layout, t.generations.c.hosts, t.generations.c.smaller)
    .outerjoin(t.generations, (t.generations.c.job == t.jobs.c.id) & (t.generations.c.number == t.jobs.c.generation))
    .where(t.jobs.c.id == OF)
)


@dataclass(frozen=True, slots=True)
class JobHead:
    """The fields of a job that polls and access checks need."""

    etag: str
    owner: str
    team: str


class Queries(Repository):
    """The API's reads."""

    def __init__(self, engine: Engine, bulk: Engine, disks: DiskMonitor | None = None) -> None:
        super().__init__(engine)
        self._bulk = bulk
        self._disks = disks or DiskMonitor({}, is_database_in_home=False)

    def job(self, job: str) -> dict[str, Any]:
        """Return a job with its rank count. Raises NotFound for an unknown job."""
        with reading(self._engine) as connection:
            row = connection.execute(STATUS, {"of": job}).mappings().one_or_none()
            if row is None:
                raise NotFound(Reason.of("job_not_found", job=job))
            (annotated,) = _with_holders(connection, [dict(row)])
            discarded = _load_discarded(connection, [annotated])
            status = _build_status(annotated, load_generations(connection, [job])[job], discarded[job])
            if text := describe_continuation(connection, status):
                status |= columns_of("continuation", text)
        return add_disk_problem(status, self._disks.problem)

    def load(self, job: str) -> Job:
        """Return a job as the controller sees it. Raises NotFound for an unknown job."""
        if not (rows := self._read_rows(sa.select(t.jobs, TROUBLE_PARTS).where(t.jobs.c.id == job))):
            raise NotFound(Reason.of("job_not_found", job=job))
        return job_from(rows[0])

    def etag(self, job: str) -> str:
        """Return an ETag that changes whenever the job does. Raises NotFound for an unknown job."""
        by_job = self.heads([job])
        if job not in by_job:
            raise NotFound(Reason.of("job_not_found", job=job))
        return by_job[job].etag

    def heads(self, jobs: Sequence[str]) -> dict[str, JobHead]:
        """Return the ETags, owners and teams of these jobs; those that do not exist are left out."""
        problem = self._disks.problem
        with autocommit(self._engine) as connection:
            return {
                row.id: JobHead(mark_etag(f"{row.version}.{row.desired_version}", problem), row.owner, row.team)
                for row in connection.execute(HEADS, {"jobs": jobs})
            }

    def phases(self, jobs: Sequence[str]) -> dict[str, Phase]:
        """Return the phases of these jobs; those that do not exist are left out."""
        rows = self._read_rows(sa.select(t.jobs.c.id, t.jobs.c.phase).where(t.jobs.c.id.in_(jobs)))
        return {row["id"]: Phase(row["phase"]) for row in rows}

    def jobs(self, listing: Listing) -> tuple[Rows, str | None]:
        """Return a page of jobs and the next page's cursor. Raises ValueError for an invalid cursor.

        In a grouped listing, a job that represents a sweep has the sweep's summary as `group`.
        """
        with reading(self._engine) as connection:
            ids, next_cursor = find_page(connection, listing)
            found = connection.execute(STATUSES.where(t.jobs.c.id.in_(ids))).mappings()
            rows = {row["id"]: dict(row, columns=encode_columns(row, listing.columns)) for row in found}
            page = _with_holders(connection, [rows[job] for job in ids])
            history = load_generations(connection, ids)
            discarded = _load_discarded(connection, page)
            if listing.groups_sweeps:
                page = _with_groups(connection, page, listing)
        problem = self._disks.problem
        statuses = (_build_status(row, history[row["id"]], discarded[row["id"]]) for row in page)
        return [add_disk_problem(status, problem) for status in statuses], next_cursor

    def generations(self, job: str) -> Rows:
        """Return the job's generations, without their secrets, with the nodes of their hosts."""
        rows = self._read_job_rows(job, _select_of_job(t.generations, job, "secret").order_by(t.generations.c.number))
        name = sa.func.coalesce(t.hosts.c.node_name, t.hosts.c.node).label("node")
        joined = sa.select(t.hosts.c.number, name)
        nodes = {row["number"]: row["node"] for row in self._read_rows(joined.where(t.hosts.c.job == job))}
        return [row | {"nodes": [nodes.get(host) for host in row["hosts"]]} for row in rows]

    def ranks(self, job: str) -> Rows:
        """Return the job's live ranks in order, each with its pipeline stage, tensor partition and weight shard."""
        with reading(self._engine) as connection:
            stored = connection.execute(LIVE_LAYOUT, {"of": job}).mappings().one_or_none()
            rows = [dict(row) for row in connection.execute(LIVE_RANKS, {"of": job}).mappings()]
        if stored is None:
            raise NotFound(Reason.of("job_not_found", job=job))
        layout = Layout.model_validate(stored["layout"] or stored["spec"].get("layout", {}))
        smaller = layout_from(stored["smaller"])
        meshes = [locate_partition(row["rank"], len(stored["hosts"] or ()), layout, smaller) for row in rows]
        return [
            row
            | {"stage": mesh.stage, "part": mesh.tensor_rank}
            | {"weight_shard": mesh.weight_rank, "weight_shards": mesh.layout.weights}
            for row, mesh in zip(rows, meshes, strict=True)
        ]

    def balance(self, job: str) -> str:
        """Return the `balance` field of the job's spec."""
        query = sa.select(t.jobs.c.spec["balance"].label("balance")).where(t.jobs.c.id == job)
        [stored] = self._read_job_rows(job, query)
        return str(stored["balance"] or "even")

    def newcomers(self, job: str) -> Rows:
        """Return the ranks that will join the live ones once they are ready."""
        return self._read_job_rows(job, NEWCOMERS)

    def events(self, job: str, after: int, limit: int, kind: str | None = None) -> Rows:
        """Return events after the given id, oldest first."""
        cursor = sa.literal(after, sa.BigInteger)  # PostgreSQL would cast it to the column's 32 bits
        wanted = sa.select(t.events).where(t.events.c.job == job, t.events.c.id > cursor)
        if kind is not None:
            wanted = wanted.where(t.events.c.kind == kind)
        return self._read_job_rows(job, wanted.order_by(t.events.c.id).limit(limit))

    def checkpoints(self, job: str, *, includes_deleted: bool = True) -> Rows:
        """Return the job's checkpoints, oldest first."""
        wanted = _select_of_job(t.checkpoints, job).order_by(t.checkpoints.c.number)
        return self._read_job_rows(job, wanted if includes_deleted else wanted.where(~t.checkpoints.c.is_deleted))

    def epochs(self, job: str) -> Rows:
        """Return the ledger of each finished epoch."""
        return self._read_job_rows(job, _select_of_job(t.epochs, job).order_by(t.epochs.c.epoch))

    def metrics(self, job: str, series: Series, sources: Collection[str] | None = None) -> Rows:
        """Return metric points, or summaries of buckets of them, in order of step and name.

        With `sources`, the metrics of a mixture's other sources are left out.
        """
        self.etag(job)  # raises NotFound
        with reading(self._bulk) as connection:
            if sources is not None:
                series = replace(series, omitted=list_other_sources_metrics(find_names(connection, job), sources))
            return find_points(connection, job, series)

    def sources(self, job: str) -> Rows:
        """Return the latest metrics of each source of the job's mixture."""
        self.etag(job)  # raises NotFound
        with reading(self._bulk) as connection:
            return find_sources(connection, job)

    def relatives(self, job: str, can_see: Callable[[str], bool]) -> Rows:
        """Return the job's ancestors and branches in the teams that `can_see` accepts."""
        self.etag(job)  # raises NotFound
        with reading(self._engine) as connection:
            return find_relatives(connection, job, can_see)

    def lines(self, job: str, wanted: Wanted, rank: int | None, generation: int | None) -> Rows:
        """Return lines that the job's ranks wrote, each with the rank that wrote it, if its host ever had one."""
        self.etag(job)  # raises NotFound
        if rank is not None or generation is not None:
            within: dict[int, list[int]] = {}
            for (host, number), host_rank in self._find_host_ranks(job, generation or 0).items():
                if rank in (None, host_rank) and generation in (None, number):
                    within.setdefault(host, []).append(number)
            wanted = replace(wanted, within=within)
        with reading(self._bulk) as connection:
            matches = find_lines(connection, job, wanted)
        ranks = self._find_host_ranks(job, min(row["generation"] for row in matches)) if matches else {}
        return [row | {"rank": ranks.get((row["host"], row["generation"]))} for row in matches]

    def _find_host_ranks(self, job: str, since: int) -> dict[tuple[int, int], int]:
        """Map (host, generation) to a rank, for the generations from `since` on."""
        members = sa.select(t.generations.c.number, t.generations.c.hosts).order_by(t.generations.c.number)
        members = members.where(t.generations.c.job == job, t.generations.c.number >= since)
        launched = sa.select(t.hosts.c.number, t.hosts.c.generation)
        launched = launched.where(t.hosts.c.job == job, t.hosts.c.generation >= since)
        with reading(self._engine) as connection:
            hosts = {row.number: row.hosts for row in connection.execute(members)}
            return _map_hosts_to_ranks(hosts, {row.number: row.generation for row in connection.execute(launched)})

    def nodes(self, teams: Collection[str] | None = None) -> Rows:
        """Return the nodes as last seen, with their ranks, jobs and penalties. Jobs outside `teams` are anonymized."""
        wanted = sa.select(*(column for column in t.nodes.c if column is not t.nodes.c.release))
        with reading(self._engine) as connection:
            jobs = jobs_by_node(connection)
            rows = [dict(row) for row in connection.execute(wanted.order_by(t.nodes.c.name, t.nodes.c.id)).mappings()]
            penalties = load_penalties(connection, rows, teams)
        for row in rows:
            row["penalties"] = penalties[row["id"]]
            used = row.pop("usage") or {}
            row["jobs"] = [
                item | dict(zip(("cpu", "memory"), used.get(item["job"], (None, None)), strict=True))
                for item in jobs.get(row["id"], [])
            ]
            row["jobs"] = merge_hidden_jobs(row["jobs"], teams)
            row["ranks"] = sum(item["ranks"] for item in row["jobs"])
        return rows

    def node_releases(self) -> set[str]:
        """Return the releases of the live nodes that accept ranks. An unknown release is ""."""
        wanted = sa.select(t.nodes.c.release, t.nodes.c.total).where(t.nodes.c.is_alive, t.nodes.c.closed == "")
        with reading(self._engine) as connection:
            return {row.release for row in connection.execute(wanted) if row.total.get("CPU")}

    def disks(self) -> list[Disk]:
        """Return the API's disks and, unless they include it, the scratch disk of each node that runs ranks."""
        if "scratch" in self._disks.folders:
            return [*self._disks.disks]
        rows = self._read_rows(sa.select(t.nodes.c.name, t.nodes.c.usage).where(t.nodes.c.is_alive))
        nodes = {row["name"]: sizes for row in rows if (sizes := (row["usage"] or {}).get(SCRATCH_KEY))}
        return [*self._disks.disks, *(describe_scratch(name, *sizes) for name, sizes in sorted(nodes.items()))]

    def summary(self, now: datetime) -> Summary:
        """Return aggregate metrics over all jobs."""
        with reading(self._engine) as connection:
            return summarize(connection, now)

    def term(self) -> dict[str, Any]:
        """Return the newest term and its holder; term 0 when no controller ever led."""
        rows = self._read_rows(sa.select(t.lease.c.term, t.lease.c.holder, t.lease.c.taken))
        return rows[0] if rows else {"term": 0, "holder": "", "taken": None}

    def require_writable(self) -> None:
        """Raise StoreUnwritable if PostgreSQL is read-only. No row is changed or locked."""
        if self._engine.dialect.name == "postgresql":
            with writing(self._engine) as connection:
                connection.execute(sa.delete(t.lease).where(sa.false()))

    def heartbeat(self) -> datetime | None:
        """Return the time of the last controller heartbeat, or None if there has been none."""
        with reading(self._engine) as connection:
            latest: datetime | None = connection.scalar(LAST_HEARTBEAT)
        return latest

    def _read_job_rows(self, job: str, wanted: sa.Select[Any]) -> Rows:
        """Run a query about a job, to which it may refer as OF. Raises NotFound for an unknown job."""
        if not (rows := self._read_rows(wanted, of=job)):
            self.etag(job)
        return rows


def _select_of_job(table: sa.Table, job: str, *omitted: str) -> sa.Select[Any]:
    """Select a job's rows of a table, without the job's id."""
    return sa.select(*(column for column in table.c if column.name not in ("job", *omitted))).where(table.c.job == job)


def _map_hosts_to_ranks(
    members: Mapping[int, Sequence[int]], launch_generations: Mapping[int, int]
) -> dict[tuple[int, int], int]:
    """Map (host, generation) to a rank.

    For the generation during which it was launched, a joining host gets the first rank that it later had.
    """
    ranks: dict[tuple[int, int], int] = {}
    for number, hosts in members.items():
        for rank, host in enumerate(hosts):
            if host in launch_generations:
                ranks.setdefault((host, launch_generations[host]), rank)
            ranks[host, number] = rank
    return ranks


def _with_holders(connection: Connection, rows: Rows) -> Rows:
    """Add the current capacity holders to the reason of each waiting job.

    They are computed on read, because they change independently of the waiting job's row.
    """
    reasons = [message_from(row, "reason") for row in rows]
    if not any(waits_for_capacity(reason) for reason in reasons):
        return rows
    allocated = holders(connection)
    return [
        row | columns_of("reason", held_by(reason, row["id"], allocated, row["team"]))
        if waits_for_capacity(reason)
        else row
        for row, reason in zip(rows, reasons, strict=True)
    ]


def _with_groups(connection: Connection, rows: Rows, listing: Listing) -> Rows:
    """Add the summary of its sweep to each trial's job."""
    filters = [*build_filters(listing, connection.dialect.name)]
    summaries = summarize_sweeps(connection, {row["sweep"] for row in rows if row["sweep"]}, filters)
    return [row | {"group": summaries[row["sweep"]]} if row["sweep"] else row for row in rows]


def _load_discarded(connection: Connection, rows: Rows) -> Mapping[str, list[range]]:
    """Return each job's discarded steps. Most jobs fail on an anomaly instead, and need no query."""
    tolerant = [row["id"] for row in rows if row["spec"].get("on_anomaly", "fail") != "fail"]
    return load_discarded_steps(connection, tolerant)


def _build_status(row: dict[str, Any], generations: Sequence[Generation], discarded: Sequence[range]) -> dict[str, Any]:
    row = with_trial(with_suspension(row))
    version = row.pop("version")
    desired_version = row.pop("desired_version")
    # The status of an ended job is final. Otherwise it is as fresh as the last controller heartbeat.
    heartbeat = row.pop("looked")
    changed = row["changed"]
    is_over = heartbeat is None or Phase(row["phase"]).is_terminal
    as_of = changed if is_over else max(heartbeat, changed)
    current = next((item for item in generations if item.number == row["generation"]), None)
    summary = summarize_goodput(generations, as_of, compute_kept_share(generations, row["step"], discarded))
    parts = {
        "goodput": summary.goodput,
        "is_stalled": current is not None and is_stalled(current),
        "stalled_seconds": summary.stalled,
        "steps_redone": summary.steps_redone,
        "faults": summary.faults,
        "rescales": summary.rescales,
    }
    trouble = row.pop("trouble")
    trouble_parts = row.pop("trouble_parts")
    steps_per_second = None
    if row["phase"] in TRAINS and trouble:  # The job cannot finish until this is resolved, so there is no estimate.
        row |= {"reason": trouble, "reason_parts": trouble_parts}
    elif row["phase"] in TRAINS and not _is_parked(generations):
        steps_per_second = measure_throughput(generations, row["step"], row["changed"])
    parts["steps_per_second"] = steps_per_second
    has_estimate = steps_per_second and row["steps_total"]  # a script with a custom loop reports no total step count
    parts["seconds_left"] = max(0, row["steps_total"] - row["step"]) / steps_per_second if has_estimate else None
    row["training_seconds"] = _sum_training_seconds(generations, as_of)
    row["spec"] = spec_in_layout(row)
    row["metrics"], row["non_finite_metrics"] = split_non_finite(row["metrics"])
    if why := _explain_missing_verdict(row):
        row |= {"conformance": str(why), "conformance_parts": why.parts}
    row |= {"continuation": None, "continuation_parts": None}
    row["priority"] = row.pop("desired_priority") or row["spec"].get("priority", "normal")
    row["smaller_layout"] = None if row.pop("whole_layout") is None else row["layout"]
    if layout_from(row.pop("refused_layout")) == layout_from(row["desired_layout"]):
        row["desired_layout"] = None  # the request was rejected, and the ranks keep their layout
    del row["layout"]
    hosts = () if current is None or current.state is GenerationState.ENDED else current.hosts
    return row | parts | {"ranks": len(hosts), "etag": f"{version}.{desired_version}", "as_of": as_of}


def _sum_training_seconds(generations: Sequence[Generation], until: datetime) -> float | None:
    """Return for how long the generations were live, or None if none was."""
    periods = [get_end(item, until) - item.live_at for item in generations if item.live_at is not None]
    return sum(max(0.0, period.total_seconds()) for period in periods) if periods else None


def _explain_missing_verdict(row: Mapping[str, Any]) -> Reason | None:
    if (STORED_DEFAULTS | row["spec"])["conformance"] == "off" and not is_plain_script(row["spec"]):
        return Reason.of(Code.CONFORMANCE_SKIPPED, why=Reason.of("conformance_off"))
    if Phase(row["phase"]).is_terminal and (row["conformance_parts"] or {}).get("kind") == Code.CONFORMANCE_RUNNING:
        return Reason.of("conformance_unfinished")
    return None


def _is_parked(generations: Sequence[Generation]) -> bool:
    """Return whether the remaining ranks are too few to train, and wait for replacements."""
    return any(item.state is GenerationState.LIVE and item.parked_at is not None for item in generations)
