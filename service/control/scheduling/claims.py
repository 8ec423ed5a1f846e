"""The scheduler's input and output for one job: its demand (`Claim`) and the resulting `Offer`."""

from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from math import ceil, log2
from typing import NamedTuple

from service.control.scheduling.degraded_layout import min_ranks_if_degraded
from service.control.scheduling.job_length import JobLength, classify_length
from service.control.scheduling.placement import Needs, needs_of
from service.control.scheduling.speedup import Size, StepDivision, estimate_startup, predict_sizes
from service.control.state.job import TRAINS, Host, HostState, Job, Phase, Snapshot
from service.control.state.teams import DEFAULT_TEAM, SchedulerConfig
from workers.common.messages.reason import NOTHING, Reason
from workers.common.spec.model import PRIORITIES, JobFields, Resources
from workers.numerics.numeric_class import is_cpu_independent

ASSUMED_STARTUP_SECONDS = 30.0
"""Startup time of a joining rank, until the job has measured one."""
VALUES_PER_DOUBLING = 4
"""Resolution of the remaining work in a claim. Exact values would trigger a scheduling pass after every step."""
RESCALE_WINDOW = timedelta(hours=24)
"""How long a rescale adds to a job's hysteresis (see utility.py)."""
COOLDOWN_PER_RESCALE = timedelta(minutes=7)
"""The cooldown after a rescale lasts this long for each rescale within `RESCALE_WINDOW`."""


@dataclass(frozen=True, slots=True)
class Curve:
    """The inputs of the elastic policy for one job."""

    sizes: tuple[Size, ...]
    is_measured: bool
    steps_left: float
    startup: float
    """Seconds from a rank's launch until it trains."""
    min_gain: float
    is_settled: bool
    """Whether the job has trained for `scaling.patience`, after which it may exceed its request or change nodes."""
    rescales: int = 0
    """Number of rescales within `RESCALE_WINDOW`."""
    cooldown_size: int | None = None
    """During the cooldown after a rescale, the assigned rank count. The job exceeds it only for a large gain."""


class Constraint(NamedTuple):
    """The nodes that may run a job's ranks."""

    device: str = "cpu"
    device_types: tuple[str, ...] = ()
    labels: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """Each required label with its acceptable values."""
    same_hardware: bool = True
    """Whether all nodes must have the same hardware class (`determinism: strict`, unless any CPU will do)."""
    same_software: bool = True
    """Whether they must have the same package versions, because the job uses Muster's own environment."""
    node_class: str = ""
    """The class label of the nodes on which the job has trained."""
    excluded: tuple[str, ...] = ()
    """Node names."""
    avoided: frozenset[str] = frozenset()
    """The ids of the nodes that the job has excluded. Its ranks there stay until they are evicted."""
    release: str = ""
    """The release that joining ranks need, which is also the oldest that a waiting job can start on."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A job's allocation and demand. Node tuples have one entry per rank, and counts are total rank counts."""

    job: str
    needs: Needs
    """Resources per rank."""
    min_ranks: int = 0
    """Ranks below which the job cannot be shrunk or started; 0 if it has no demand."""
    requested_ranks: int = 0
    """Requested ranks."""
    max_ranks: int = 0
    """Ranks that the job can use opportunistically."""
    staying: tuple[str, ...] = ()
    """Nodes of the current ranks. The last ones are released first."""
    hosts: tuple[int, ...] = ()
    """Host numbers of `staying`."""
    joining: int = 0
    """Number of ranks at the end of `staying` that do not train yet."""
    leaving: tuple[str, ...] = ()
    """Nodes of the hosts that are about to exit."""
    is_waiting: bool = False
    """Whether the job is queued, and ready to start."""
    is_restarting: bool = False
    """Whether the job is about to be queued again, so that the capacity it releases is not spare for long."""
    usual_min_ranks: int | None = None
    """A resizable job's usual minimum size. `min_ranks` is larger while the job starts or changes its layout."""
    unpinned_ranks: int = 0
    """The size to which a job that a user has pinned can be shrunk beyond its team's quota, or 0 (see pins.py)."""
    bundle: int = 1
    """The number of actual ranks, all on one node, that each rank of this claim stands for (see constraints.py)."""
    replica: int = 1
    """Ranks are added and removed in multiples of this."""
    group: int = 1
    """The number of ranks that should share a node, because they exchange weight shards in every micro-batch."""
    uses_partial_replica: bool = False
    """Whether a different layout can use the ranks beyond the last full replica."""
    is_script: bool = False
    """A running script can use only all of its missing ranks at once, and its ranks use the vendor's collectives."""
    preferred_ranks_per_node: int = 0
    """Soft anti-affinity: the preferred maximum number of ranks per node; 0 for no limit."""
    constraint: Constraint = field(default_factory=Constraint)
    curve: Curve | None = None
    """None unless the elastic policy sizes the job."""
    team: str = DEFAULT_TEAM
    owner: str = ""
    priority: int = PRIORITIES.index("normal")
    created: float = 0.0
    ticket: float | None = None
    """Unix time at which the job reached the head of its queue, started, or was suspended (see ordering.py)."""
    was_suspended: bool = False
    is_preemptible: bool = True
    """Whether the job resumes from a suspension without repeating steps."""
    is_protected: bool = False
    """Whether the job must not be suspended right now."""
    is_short: bool = False
    """Whether the elastic policy sizes the job, and has not measured it to be long (see job_length.py)."""
    yields_to_short_jobs: bool = False
    """Whether the job is long, and can be suspended for a short job of its team."""
    awaits_workers: bool = False
    """Whether the job waits, and node autoscaling may add workers for it. It then suspends no long job."""
    max_seconds: float | None = None
    """The part of `max_runtime` that was left at `started`, or is left while the job waits."""
    started: float | None = None
    seconds_left: float | None = None
    """The remaining training time at the current throughput, if it is known."""
    expires: datetime | None = field(default=None, compare=False)
    """When time alone changes this claim."""

    @property
    def is_suspendable(self) -> bool:
        """Whether the scheduler may suspend the job now."""
        return self.is_preemptible and not self.is_protected


@dataclass(frozen=True, slots=True)
class Offer:
    """The scheduler's decision for one job."""

    nodes: tuple[str, ...]
    """A node for each new rank that can start now."""
    text: Reason
    """Description of the missing capacity."""
    ranks: int = 0
    """The assigned rank count, including ranks whose capacity other jobs have not released yet."""
    is_sized: bool = False
    """Whether the elastic policy chose `ranks`. Otherwise ranks beyond the request are up to the job's autoscaler."""
    released: tuple[int, ...] = ()
    """The hosts that the job must release."""
    why: Reason = NOTHING
    """Why the job must release them, or be suspended."""
    suspends: bool = False
    is_head: bool = False
    """Whether the job has just reached the head of its queue."""
    node_class: str = ""
    """The class label of the nodes on which the job runs."""
    next_release: str = ""
    """The newer release on whose nodes the job should restart (see `allocate.select_move`)."""


def claim_of(snapshot: Snapshot, config: SchedulerConfig, now: datetime) -> Claim:
    """Return a job's current allocation and demand."""
    job = snapshot.job
    spec = job.spec
    staying = _order_for_retention(snapshot)
    numbers = tuple(host.number for host in staying)
    min_ranks, requested_ranks, max_ranks = _count_demand(snapshot, len(staying), now)
    leaving = () if len(staying) == len(snapshot.hosts) else set(snapshot.hosts) - set(staying)
    protected_until = _after_start(job, config.min_runtime) if job.suspensions else None
    # The elastic policy's step time model needs a program with a fixed layout.
    has_model = not (spec.is_plain_script or _may_change_layout(job))
    is_elastic = config.policy == "elastic" and job.is_resizable and has_model
    length = classify_length(job, now) if is_elastic else JobLength()
    deadlines = (job.not_before, protected_until, _after_start(job, spec.scaling.patience), length.yields_until)
    ticket = job.queued_at
    if ticket is None and job.phase is not Phase.WAITING:
        ticket = job.created
    spreads_ranks = bool(spec.redundancy) or spec.goal == "plan"
    release = "" if job.phase is Phase.LAUNCHING else job.rank_release  # a launch may change it
    claim = Claim(
        job.id,
        needs_of(spec.resources),
        min_ranks,
        requested_ranks,
        max_ranks,
        staying=tuple(host.node for host in staying),
        hosts=numbers,
        leaving=tuple(sorted(host.node for host in leaving)),
        joining=len(set(numbers).difference(snapshot.generation.hosts)) if snapshot.generation else 0,
        is_waiting=job.phase is Phase.WAITING and min_ranks > 0,
        is_restarting=_is_restarting(snapshot, now),
        usual_min_ranks=min(min_ranks, spec.min_ranks) if job.is_resizable and staying else None,
        unpinned_ranks=_count_unpinned_ranks(job) if staying else 0,
        replica=spec.layout.ranks,
        group=spec.layout.tensor * spec.layout.weights if spec.layout.weights > 1 else 1,
        uses_partial_replica=_may_change_layout(job),
        is_script=spec.depends_on_ranks,
        preferred_ranks_per_node=max(0, job.target - spec.layout.ranks) if spreads_ranks else 0,
        constraint=constraint_of_job(job)._replace(release=release, avoided=job.excluded_nodes),
        team=job.team,
        owner=job.owner,
        priority=PRIORITIES.index(job.priority),
        created=job.created.timestamp(),
        ticket=None if ticket is None else ticket.timestamp(),
        was_suspended=job.suspensions > 0 or job.is_suspended,
        is_preemptible=_resumes_without_loss(snapshot),
        is_protected=spec.goal == "plan" or _is_in_min_runtime(job, protected_until, now),
        is_short=length.is_short,
        yields_to_short_jobs=length.yields_until is not None,
        max_seconds=None if spec.max_runtime is None else max(0.0, spec.max_runtime - job.runtime),
        started=None if job.started_at is None else job.started_at.timestamp(),
        seconds_left=_estimate_seconds_left(snapshot, now),
        expires=min((when for when in deadlines if when is not None and when > now), default=None),
    )
    if is_elastic and _can_resize(job, claim):
        return replace(claim, curve=_build_curve(snapshot, claim, now))
    return claim


def constraint_of(spec: JobFields) -> Constraint:
    """Return the node constraint of a spec."""
    placement = spec.placement
    return Constraint(
        device=spec.resources.device,
        device_types=tuple(placement.device_types),
        labels=tuple((name, tuple(values)) for name, values in placement.labels.items()),
        same_hardware=spec.determinism == "strict",
        same_software=spec.python is None,
        excluded=tuple(placement.exclude_nodes),
    )


def constraint_of_job(job: Job) -> Constraint:
    """Return a job's node constraint. It starts in one class, because only its ranks can tell that any CPU will do."""
    constraint = constraint_of(job.spec)
    same_hardware = constraint.same_hardware and not is_cpu_independent(job.numeric_class)
    return constraint._replace(
        device=job.device, same_hardware=same_hardware, node_class=job.node_class, release=job.rank_release
    )


def claim_of_unreadable(job: str, team: str, resources: Resources, nodes: tuple[str, ...]) -> Claim:
    """Return the claim of a job whose rows cannot be parsed: it keeps what it has."""
    count = len(nodes)
    return Claim(job, needs_of(resources), count, count, count, nodes, (0,) * count, team=team, is_protected=True)


def as_suspended(claim: Claim, now: float) -> Claim:
    """Return the claim that a running job has after its suspension."""
    return replace(claim, staying=(), hosts=(), joining=0, is_waiting=True, ticket=now, was_suspended=True)


def _count_demand(snapshot: Snapshot, have: int, now: datetime) -> tuple[int, int, int]:
    """Return the minimum, requested and maximum rank counts."""
    job = snapshot.job
    if job.phase is Phase.WAITING:
        is_held = job.desired_paused or job.lacks_files or job.is_in_backoff(now)
        is_due = job.desired_run == "run" and not is_held
        return (min_ranks_if_degraded(job), job.target, job.launch_limit) if is_due else (0, 0, 0)
    if job.phase not in TRAINS or _is_stopping(snapshot):
        return have, have, have
    # The additional hosts of a layout change start while the current ones are still training.
    full = job.in_full_layout()
    requested_ranks = max(job.requested_ranks, full.requested_ranks)
    replica = job.spec.layout.ranks
    min_ranks = min(job.requested_ranks, job.spec.min_ranks)
    is_changing_layout = full is not job or any(host.is_ahead for host in snapshot.hosts)
    if not job.is_resizable or is_changing_layout:
        min_ranks = max(min_ranks, min(have, requested_ranks))
    else:
        in_full_replicas = ceil(min_ranks / replica) * replica
        # A redundant job keeps its hot standby.
        with_standby = min(have - have % replica, replica * (1 + job.spec.redundancy))
        min_ranks = max(in_full_replicas, with_standby)
    max_ranks = max(requested_ranks, job.spec.max_ranks) if job.is_autoscaled else requested_ranks
    if job.spec.is_tokenizing:  # it keeps the ranks that have no part left, because releasing them costs a restart
        max_ranks = min(max_ranks, max(have, job.launch_limit))
    # With an automatic layout, ranks beyond the last full replica are useful only after a layout change.
    if job.may_choose_layout:
        requested_ranks -= requested_ranks % full.spec.layout.ranks
    return min_ranks, max(min_ranks, requested_ranks), max(min_ranks, max_ranks)


def _count_unpinned_ranks(job: Job) -> int:
    """Return the submitted size in full replicas, if a user's pin exceeds it and the job can shrink in place."""
    if not job.is_pinned_by_user or job.phase not in TRAINS:
        return 0
    replica = job.spec.layout.ranks
    ranks = replica * max(ceil(job.spec.first_ranks / replica), 1 + job.spec.redundancy)
    can_shrink = not job.spec.is_plain_script and job.in_full_layout() is job
    return ranks if can_shrink and ranks < job.requested_ranks else 0


def _resumes_without_loss(snapshot: Snapshot) -> bool:
    """Return whether a job resumes at the step at which it was suspended. A script does so only if Muster saves it."""
    return not snapshot.job.spec.depends_on_ranks or snapshot.is_resumable


def _is_stopping(snapshot: Snapshot) -> bool:
    """Return whether all of the job's hosts are about to exit."""
    job = snapshot.job
    generations = (snapshot.generation, snapshot.next)
    is_closing = any(item is not None and item.is_closing for item in generations)
    return is_closing or job.is_suspended or job.desired_paused or job.desired_run == "cancel"


def _is_restarting(snapshot: Snapshot, now: datetime) -> bool:
    job = snapshot.job
    if job.desired_paused or job.desired_run == "cancel":
        return False
    if job.phase is Phase.WAITING:
        return job.is_in_backoff(now)
    return job.ending is Phase.WAITING or (job.phase in TRAINS and _is_stopping(snapshot))


def _order_for_retention(snapshot: Snapshot) -> list[Host]:
    """Return the hosts that stay, with those to release first at the end.

    Training hosts precede joining ones. Rank order keeps replicas whole. With one rank per replica and no redundancy,
    the nodes with the most ranks come first instead, so that a job shrinks to few nodes.
    """
    if not snapshot.hosts or _is_stopping(snapshot):
        return []
    generations = [item for item in (snapshot.generation, snapshot.next) if item is not None]
    excluded = {number for item in generations for number in item.leaving}
    staying = [
        host
        for host in snapshot.hosts
        if host.state is HostState.WANTED and not host.leaves and host.number not in excluded
    ]
    rank = {number: index for index, number in enumerate(generations[0].hosts if generations else ())}
    if snapshot.job.spec.layout.ranks > 1 or snapshot.job.spec.redundancy:
        return sorted(staying, key=lambda host: rank.get(host.number, len(rank)))
    count = Counter(host.node for host in staying)
    return sorted(staying, key=lambda host: (host.number not in rank, -count[host.node], host.node))


def _after_start(job: Job, seconds: float) -> datetime | None:
    return None if job.started_at is None else job.started_at + timedelta(seconds=seconds)


def _is_in_min_runtime(job: Job, until: datetime | None, now: datetime) -> bool:
    return until is not None and (job.phase is Phase.LAUNCHING or now < until)


def _may_change_layout(job: Job) -> bool:
    return job.spec.layout.min is not None or job.may_choose_layout or job.in_full_layout() is not job


def _can_resize(job: Job, claim: Claim) -> bool:
    trains_with_minimum = job.phase in TRAINS and len(claim.staying) >= claim.min_ranks > 0
    return claim.is_waiting or trains_with_minimum


def _build_curve(snapshot: Snapshot, claim: Claim, now: datetime) -> Curve:
    job = snapshot.job
    settles_at = _after_start(job, job.spec.scaling.patience)
    is_measured = bool(job.step_times)
    is_patience_over = settles_at is None or now >= settles_at
    is_settled = not claim.is_waiting and is_measured and is_patience_over
    have = len(claim.staying) - len(claim.staying) % claim.replica
    max_ranks = claim.max_ranks if is_settled else min(claim.max_ranks, max(claim.requested_ranks, have))
    sizes = predict_sizes(StepDivision.of(job.spec), claim.min_ranks, max_ranks, have, job.step_times)
    steps = _round_coarsely((job.steps_total or job.spec.steps or 0) - job.step)
    startup = estimate_startup(snapshot.generation_speeds, ASSUMED_STARTUP_SECONDS)
    recent = [when for when in snapshot.rescaled_at if now - when < RESCALE_WINDOW]
    is_in_cooldown = bool(recent) and now - recent[-1] < len(recent) * COOLDOWN_PER_RESCALE
    return Curve(
        sizes,
        is_measured,
        steps,
        startup,
        job.spec.scaling.least_gain,
        is_settled,
        rescales=len(recent),
        cooldown_size=job.unrounded_target if is_in_cooldown else None,
    )


def _estimate_seconds_left(snapshot: Snapshot, now: datetime) -> float | None:
    job = snapshot.job
    live = snapshot.generation
    step_seconds = job.step_times[-1].step if job.step_times else None
    if job.phase in TRAINS and live is not None:
        steps_trained = job.step - (live.from_step or 0)
        if live.live_at is not None and steps_trained > 0:
            step_seconds = (now - live.live_at).total_seconds() / steps_trained
    if step_seconds is None or not job.steps_total:
        return None
    return _round_coarsely((job.steps_total - job.step) * step_seconds)


def _round_coarsely(value: float) -> float:
    """Round on a logarithmic scale, to at least 1."""
    return float(2 ** (round(log2(max(1.0, value)) * VALUES_PER_DOUBLING) / VALUES_PER_DOUBLING))
