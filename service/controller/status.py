"""Publication of rank and node status to the database, for display by the API. Scheduling never reads it."""

from datetime import datetime, timedelta

from service.clock import IntervalTimer
from service.control.state.job import TERMINAL, GenerationState, HostState, Snapshot
from service.control.state.observation import Capacity, Dead, HostSeen, Reporting, Seen
from service.store.disks import SCRATCH_KEY
from service.store.job_state.jobs import JobStore, RankRow

NODE_STATUS_INTERVAL = timedelta(seconds=2)
"""Interval for rewriting unchanged node rows. Their timestamp is the controller's heartbeat."""

NO_MEASUREMENTS = 0.0, 0.0, 0.0, 0
"""Measurements of a rank that has not reported."""


class StatusWriter:
    """Writes the rows of ranks and nodes, and remembers what it wrote last."""

    def __init__(self, jobs: JobStore) -> None:
        self._jobs = jobs
        self._ranks: dict[str, list[RankRow]] = {}
        self._usage: dict[str, dict[str, tuple[float, int]]] = {}
        self._scratch: dict[str, dict[str, tuple[int, int]]] = {}
        self._nodes: Capacity | None = None
        self._node_status_timer = IntervalTimer(NODE_STATUS_INTERVAL)

    def forget(self, job: str) -> None:
        """Discard the cached state of a job that has ended."""
        self._ranks.pop(job, None)
        self._usage.pop(job, None)
        self._scratch.pop(job, None)

    def show_ranks(self, snapshot: Snapshot, seen: Seen) -> None:
        """Publish the status of the job's current and joining ranks."""
        self._usage[snapshot.job.id] = _usage(seen)
        self._scratch[snapshot.job.id] = _list_scratch_disks(seen)
        if _awaits_first_report(snapshot, seen):
            return
        rows = _rank_rows(snapshot, seen)
        shown = self._ranks.pop(snapshot.job.id, None)  # after a failed write, the stored rows are unknown
        if shown != rows:
            self._jobs.show_ranks(snapshot.job.id, rows, shown)
        self._ranks[snapshot.job.id] = rows

    def show_nodes(self, capacity: Capacity, now: datetime) -> None:
        """Publish node status. Resource usage changes too often to trigger a write by itself."""
        if self._node_status_timer.begin_if_due(now) or capacity != self._nodes:
            usage: dict[str, dict[str, tuple[float, int]]] = {}
            for job, places in self._usage.items():
                for node, used in places.items():
                    usage.setdefault(node, {})[job] = used
            for disks in self._scratch.values():
                for node, sizes in disks.items():
                    usage.setdefault(node, {})[SCRATCH_KEY] = sizes
            self._jobs.show_nodes(capacity.nodes, now, usage)
            self._nodes = capacity


def _awaits_first_report(snapshot: Snapshot, seen: Seen) -> bool:
    """Return whether a live rank has not reported to this controller yet, so that the stored status must be kept."""
    generation = snapshot.generation
    if generation is None or generation.state is not GenerationState.LIVE:
        return False
    return any(not isinstance(seen.host(number), Reporting | Dead) for number in generation.hosts)


def _usage(seen: Seen) -> dict[str, tuple[float, int]]:
    """Return the cores and bytes that a job's ranks use on each node."""
    usage: dict[str, tuple[float, int]] = {}
    for observed in seen.hosts.values():
        if isinstance(observed, Reporting) and observed.report.usage is not None and observed.report.exit is None:
            cpu, memory = usage.get(observed.report.node, (0.0, 0))
            usage[observed.report.node] = (cpu + observed.report.usage.cpu, memory + observed.report.usage.memory)
    return usage


def _list_scratch_disks(seen: Seen) -> dict[str, tuple[int, int]]:
    """Return the size and the free bytes of the scratch disk of each node on which a job's ranks run."""
    disks = {}
    for report in seen.reports(seen.hosts):
        usage = report.usage
        if report.exit is None and usage and usage.disk_size:
            disks[report.node] = usage.disk_size, usage.disk_free
    return disks


def _rank_rows(snapshot: Snapshot, seen: Seen) -> list[RankRow]:
    generation = snapshot.generation
    if generation is None or snapshot.job.phase in TERMINAL:
        return []
    shares = generation.ranges(snapshot.job.spec.micro_batch_count, snapshot.job.layout_in(generation).network)
    rows = []
    for host in snapshot.hosts:
        state, pid, measured = _get_rank_status(seen.host(host.number))
        if host.number in generation.hosts:
            rank = generation.hosts.index(host.number)
            state = "ending" if generation.state is GenerationState.ENDED else state
            begin, end = shares[rank]
            rows.append(RankRow(host.number, rank, generation.number, begin, end, host.node, pid, state, *measured))
        elif host.state is HostState.WANTED and host.number not in generation.leaving:
            rows.append(RankRow(host.number, None, generation.number, None, None, host.node, pid, state))
    return rows


def _get_rank_status(observed: HostSeen) -> tuple[str, int, tuple[float, float, float, int]]:
    """Return a rank's state, process id and measurements."""
    match observed:
        case Reporting(report):
            rank = report.rank
            usage = report.usage
            step = rank.step_seconds or 1.0
            shares = _rounded(rank.reduce_seconds / step), _rounded(rank.bubble_seconds / step)
            memory = 0 if usage is None else int(_rounded(usage.memory))
            state = rank.state if report.exit is None else "ended"
            return state, rank.pid, (_rounded(rank.shard_seconds), *shares, memory)
        case Dead():
            return "dead", 0, NO_MEASUREMENTS
        case _:
            return "starting", 0, NO_MEASUREMENTS


def _rounded(value: float) -> float:
    """Round to two significant digits, to avoid a database write for every small change."""
    return float(f"{value:.2g}")
