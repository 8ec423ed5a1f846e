"""Immutable job state (jobs, generations, hosts) and the job phase state machine.

A replica is the smallest group of ranks that holds the full training state: tensor-parallel degree x pipeline stages x
optimizer shards. A mesh position is a rank's index within its replica.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, Literal, SupportsIndex

from service.control.state.teams import DEFAULT_TEAM
from workers.common.messages.reason import NOTHING, Json, Reason
from workers.common.spec.model import Backoff, JobSpec, Layout, Priority, Ranks
from workers.common.wire.devices import DeviceKind
from workers.numerics.sampling import split_evenly

SUBMITTED = Reason.of("submitted")
MAX_SCANNED_HOSTS = 32
"""A linear search of this many hosts is faster than a `RankOrder`."""


class Phase(StrEnum):
    """The lifecycle phase of a job."""

    WAITING = "WAITING"
    LAUNCHING = "LAUNCHING"
    RUNNING = "RUNNING"
    REGROUPING = "REGROUPING"
    DRAINING = "DRAINING"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"

    @property
    def is_terminal(self) -> bool:
        """Whether the job has ended."""
        return self in TERMINAL


TERMINAL = frozenset({Phase.SUCCEEDED, Phase.FAILED, Phase.CANCELLED})
OVER = [phase.value for phase in TERMINAL]
"""The terminal phases as column values."""
TRAINS = (Phase.RUNNING, Phase.REGROUPING)
"""Phases in which the ranks hold the training state in memory."""
MOVES: dict[Phase, frozenset[Phase]] = {
    Phase.WAITING: frozenset({Phase.LAUNCHING, *TERMINAL}),
    Phase.LAUNCHING: frozenset({Phase.RUNNING, Phase.DRAINING}),
    Phase.RUNNING: frozenset({Phase.REGROUPING, Phase.DRAINING}),
    Phase.REGROUPING: frozenset({Phase.RUNNING, Phase.DRAINING}),
    Phase.DRAINING: frozenset({Phase.WAITING, *TERMINAL}),
    **dict.fromkeys(TERMINAL, frozenset[Phase]()),
}


class GenerationState(StrEnum):
    """PLANNED until its members report that they train, then LIVE until it has ENDED."""

    PLANNED = "PLANNED"
    LIVE = "LIVE"
    ENDED = "ENDED"


class HostState(StrEnum):
    """A WANTED host is launched if missing, a DOOMED host is being terminated, and a GONE host has exited."""

    WANTED = "WANTED"
    DOOMED = "DOOMED"
    GONE = "GONE"


@dataclass(frozen=True, slots=True)
class Host:
    """One RankHost: the actor that owns one rank process."""

    number: int
    """Unique within the job, and never reused."""
    generation: int
    """The generation that the host was launched for, or that was newest when it was launched."""
    node: str
    state: HostState = HostState.WANTED
    wanted_at: datetime | None = None
    leaves: Reason = NOTHING
    """Why the host must be evicted as soon as the job can continue without it; empty otherwise."""
    leaves_by: datetime | None = None
    """Eviction deadline, if known."""
    leaves_from: int | None = None
    """The job's step when the eviction notice arrived."""
    mesh_position: int = 0
    """Rank index within the replica. In a degraded replica it is offset by the size of a full replica."""
    next_layout: Layout | None = None
    """The layout for which the host prepares a standby rank."""
    next_mesh_position: int | None = None
    """The mesh position of the standby rank."""
    next_since: datetime | None = None
    is_ahead: bool = False
    """Whether the host was launched for `next_layout` and has no rank in the current layout."""
    fault: str = ""
    """The failure kind, if the host was lost."""
    lost_at: datetime | None = None


class RankOrder(tuple[int, ...]):
    """Distinct host numbers, for which `in` and `index` take constant time. Decisions ask both for every host."""

    @cached_property
    def _ranks(self) -> dict[object, int]:
        return {number: rank for rank, number in enumerate(self)}

    def __contains__(self, number: object) -> bool:
        return number in self._ranks

    def index(self, number: Any, /, *bounds: SupportsIndex) -> int:
        """Return a host's rank. Raises ValueError if it has none."""
        rank = self._ranks.get(number)
        return super().index(number, *bounds) if rank is None or bounds else rank


@dataclass(frozen=True, slots=True)
class Generation:
    """A period of training with a fixed set of ranks."""

    number: int
    state: GenerationState
    hosts: tuple[int, ...]
    """Host numbers in rank order."""
    why: Reason
    """Why it was planned."""
    planned_at: datetime
    secret: str = field(repr=False)
    """Shared secret that authenticates connections between the generation's ranks."""
    seal: int | None = None
    """The generation restores the latest checkpoint below this lineage number."""
    addresses: tuple[str, ...] = ()
    """Where each rank listens; empty until all are ready."""
    live_at: datetime | None = None
    ended_at: datetime | None = None
    from_step: int | None = None
    ended_step: int | None = None
    is_closing: bool = False
    """Whether the ranks only save a checkpoint and then release their hosts."""
    parked_at: datetime | None = None
    """When the number of ranks fell below the minimum for training."""
    symptom_at: datetime | None = None
    """When a failure symptom without a known cause was first observed. While planned: when the handover began."""
    is_in_place: bool = False
    """Whether the ranks receive the state from peers instead of a checkpoint."""
    leaving: tuple[int, ...] = ()
    """Hosts of the previous generation that exit gracefully when this one starts."""
    shares: tuple[int, ...] = ()
    """Number of micro-batches per data-parallel replica; empty for an even split."""
    layout: Layout | None = None
    """Parallelism configuration; None in rows of earlier releases (see `Job.layout_in`)."""
    smaller: Layout | None = None
    """Layout of the degraded replica, if any: the last replica, with fewer ranks than the others."""
    is_grid: bool = False
    """Whether the ranks use hierarchical all-reduce instead of a full mesh."""
    outcome: str = ""
    """How the generation ended: a failure kind, RESCALE, PAUSED, FINISHED, etc."""
    cause: Reason = NOTHING
    """The message that explains `outcome`."""
    seconds: Json = field(default_factory=dict)
    """Duration of each startup and step phase."""

    def __post_init__(self) -> None:
        if len(self.hosts) > MAX_SCANNED_HOSTS and not isinstance(self.hosts, RankOrder):
            object.__setattr__(self, "hosts", RankOrder(self.hosts))

    def ranges(self, micro_batch_count: int, each: int = 1) -> tuple[tuple[int, int], ...]:
        """Return each rank's micro-batch range [begin, end). The `each` ranks of a data-parallel replica share one."""
        assigned: Iterable[tuple[int, int]]
        if self.shares:
            assigned = pairwise(accumulate(self.shares, initial=0))
        else:
            assigned = split_evenly(micro_batch_count, len(self.hosts) // each)
        return tuple(part for part in assigned for _ in range(each))

    @property
    def full_replica_hosts(self) -> tuple[int, ...]:
        """The hosts of the full replicas."""
        return self.hosts if self.smaller is None else self.hosts[: -self.smaller.ranks]

    @property
    def degraded_replica_hosts(self) -> tuple[int, ...]:
        """The hosts of the degraded replica."""
        return self.hosts[len(self.full_replica_hosts) :]

    @property
    def restart_reason(self) -> Reason:
        """The generation's outcome, expressed as the reason for starting the next one."""
        match self.outcome:
            case "RESCALE":
                return self.cause
            case "PAUSED":
                return Reason.of("resumed")
            case "SUSPENDED":
                return Reason.of("resumed_after_suspension")
            case _:
                return Reason.of("failed", outcome=self.outcome, why=self.cause)


@dataclass(frozen=True, slots=True)
class StepTime:
    """A job's measured times with `ranks` ranks on `nodes` nodes, in seconds."""

    ranks: int
    nodes: int
    step: float
    micro_batch: float


ExclusionKind = Literal["probe", "feature", "disk", "health", "device", "samples", "audit", "straggler", "crash"]


@dataclass(frozen=True, slots=True)
class Exclusion:
    """Nodes on which a job gets no new ranks (see lifecycle/exclusions.py)."""

    kind: ExclusionKind
    nodes: tuple[str, ...]
    """Node ids, so that a restart of a node ends its exclusion."""
    since: datetime
    """When the fault was last observed."""
    why: Reason
    is_binding: bool = False
    """Whether it also holds while the other nodes cannot run the job."""
    release: str = ""
    """The release that lacks a feature. An upgrade of a node ends its exclusion."""
    vote: Json | None = None
    """The node's vote, while the startup probe is tied."""


SuspicionStatus = Literal["blamed", "reproduced", "unexplained"]


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A fault that either some nodes or the job itself may have caused (see health/suspicions.py)."""

    kind: ExclusionKind
    nodes: tuple[str, ...]
    runtime: float
    """The job's runtime at the fault, in seconds."""
    time_to_failure: float
    """The seconds for which the job had trained on the nodes without the fault."""
    status: SuspicionStatus = "unexplained"
    """Only the nodes of a blamed or reproduced fault are penalized."""


@dataclass(frozen=True, slots=True)
class Job:
    """A job's row. Users write the `desired_*` fields, and the controller writes the fields below them."""

    id: str
    spec: JobSpec
    created: datetime
    owner: str = "user"
    team: str = DEFAULT_TEAM
    desired_priority: Priority | None = None
    """Overrides the spec's priority."""
    desired_run: str = "run"
    """'run' or 'cancel'."""
    is_pinned_by_user: bool = False
    desired_ranks: int | None = None
    """Requested number of ranks; None enables autoscaling."""
    desired_leaving: tuple[int, ...] = ()
    """Hosts that an operator asked to leave."""
    desired_paused: bool = False
    desired_save: int | None = None
    """Requests a checkpoint at this step or later."""
    desired_layout: Layout | None = None
    """The most recently requested layout; None means the layout in the spec."""
    phase: Phase = Phase.WAITING
    reason: Reason = SUBMITTED
    ending: Phase | None = None
    """The phase that follows DRAINING."""
    generation: int = 0
    next_host: int = 1
    """The number for the next host."""
    step: int = 0
    """Highest committed step. It does not decrease while a restart redoes earlier steps."""
    steps_total: int = 0
    epoch: int = 0
    samples: int = 0
    replaying_from: int | None = None
    """The checkpoint step from which steps up to `step` are being redone."""
    not_before: datetime | None = None
    """End of the backoff after a failure."""
    aim: int | None = None
    """The target rank count from the scheduler or the autoscaler; None means the spec's initial count."""
    queued_at: datetime | None = None
    """When the job reached the head of its queue, started or was suspended. Later starters yield to it."""
    is_suspended: bool = False
    """Whether the scheduler has preempted the whole job. It is cleared when the job starts again."""
    lacks_files: bool = False
    """Whether the job waits for missing checkpoint files. It requests no capacity meanwhile."""
    suspensions: int = 0
    """Number of suspensions that interrupted training."""
    started_at: datetime | None = None
    """Start of the current launch, or of the training that followed it. None while the job holds no ranks."""
    runtime: float = 0.0
    """Seconds for which the job held ranks before `started_at`."""
    step_times: tuple[StepTime, ...] = ()
    """Measurements in the current layout, oldest first."""
    full_spec: JobSpec | None = None
    """The spec with the full layout, while the job runs degraded for lack of capacity; otherwise None."""
    refused_layout: Layout | None = None
    """A layout that failed to start. It is not retried until a different one is requested."""
    room_since: datetime | None = None
    """When capacity for more ranks became available."""
    scaling: str = ""
    """The autoscaling rule that was last reported to the user."""
    trouble: str = ""
    """The problem that currently blocks the ranks, if any."""
    metrics: Json = field(default_factory=dict)
    probe: Json = field(default_factory=dict)
    """The probe digests of the majority of the first ranks, which every other rank must reproduce."""
    numeric_class: Json = field(default_factory=dict)
    """What bitwise reproducibility depends on: CPU, versions, program and data."""
    desired_divisor: int = 1
    """A sweep's next rung: the ranks wait after 1/n of the steps."""
    node_class: str = ""
    """The class label of the nodes on which the job has trained. It is scheduled only on compatible nodes."""
    rank_release: str = ""
    """The release of the job's latest ranks. The job never starts on an older one."""
    exclusions: tuple[Exclusion, ...] = ()
    suspicions: tuple[Suspicion, ...] = ()
    """Oldest first. Unlike exclusions, they end only through training."""
    result: Json | None = None
    failure: Json | None = None

    @property
    def excluded_nodes(self) -> frozenset[str]:
        """The ids of the nodes on which the job gets no new ranks."""
        return frozenset(node for each in self.exclusions for node in each.nodes)

    @property
    def unrounded_target(self) -> int:
        """The desired number of ranks, before rounding to full replicas."""
        if self.desired_ranks is not None or self.aim is None:
            return self.requested_ranks
        return self.aim

    @property
    def target(self) -> int:
        """The target rank count, rounded down to full replicas if the layout is automatic or about to change."""
        needs_rounding = self.may_choose_layout or self.has_layout_request
        remainder = self.unrounded_target % self.spec.layout.ranks if needs_rounding else 0
        if not remainder:
            return self.unrounded_target
        return max(self.spec.layout.ranks, self.unrounded_target - remainder)

    @property
    def requested_ranks(self) -> int:
        """The requested number of ranks. Ranks beyond it are opportunistic."""
        return self.desired_ranks if self.desired_ranks is not None else self.spec.first_ranks

    @property
    def priority(self) -> Priority:
        """The effective scheduling priority."""
        return self.desired_priority or self.spec.priority

    @property
    def device(self) -> DeviceKind:
        """The job's kind of device. Jobs started by a release that accepted but ignored the field stay on CPUs."""
        began_on_cpu = str(self.numeric_class.get("device", "")).startswith("CPU ")
        return "cpu" if began_on_cpu else self.spec.resources.device

    @property
    def supports_standby(self) -> bool:
        """Whether hosts can prepare another layout. In graph mode that takes a second process on the device."""
        return self.device == "cpu" or self.spec.execution != "graph"

    @property
    def is_trial(self) -> bool:
        """Whether the job has a sweep's label. Users can edit labels, so only messages may depend on this."""
        return self.spec.labels.get("sweep", "").startswith("sweep-")

    @property
    def is_resizable(self) -> bool:
        """Whether the scheduler may change the rank count."""
        return self.desired_ranks is None and not self.spec.depends_on_ranks and self.spec.goal == "train"

    def runtime_at(self, now: datetime) -> float:
        """Return the seconds for which the job has held ranks."""
        since_start = 0.0 if self.started_at is None else (now - self.started_at).total_seconds()
        return self.runtime + max(0.0, since_start)

    def layout_in(self, generation: Generation) -> Layout:
        """Return a generation's layout, falling back to the spec for rows of earlier releases."""
        return generation.layout or self.spec.layout

    @property
    def has_layout_request(self) -> bool:
        """Whether a different layout has been requested and has not been rejected."""
        if self.desired_layout is None or self.desired_layout == self.refused_layout:
            return False
        return not self.desired_layout.allows((self.full_spec or self.spec).layout)

    @property
    def may_choose_layout(self) -> bool:
        """Whether the job uses automatic parallelism (`layout: auto`)."""
        return (self.desired_layout or self.spec.layout).choice == "auto"

    def in_full_layout(self) -> "Job":
        """Return the job in its most recently requested layout, without degradation."""
        if self.desired_layout is not None and self.has_layout_request:
            return self.in_layout(self.desired_layout)
        return self if self.full_spec is None else self.in_layout(self.full_spec.layout)

    def in_layout(self, layout: Layout) -> "Job":
        """Return the job in another layout. The probe is reset, because its digests depend on the partitioning."""
        spec = (self.full_spec or self.spec).in_layout(layout)
        return replace(self, spec=spec, full_spec=None, probe={}, step_times=())

    def degrade_to(self, layout: Layout) -> "Job":
        """Return the job degraded to a single replica with the given layout."""
        full_spec = self.full_spec or self.spec
        if layout == full_spec.layout:
            return self.in_layout(layout)
        one_replica = Ranks(initial=layout.ranks, min=layout.ranks)
        spec = full_spec.in_layout(layout).model_copy(update={"ranks": one_replica})
        return replace(self, spec=spec, full_spec=full_spec, probe={}, aim=None)

    def is_in_backoff(self, now: datetime) -> bool:
        """Return whether the job is in backoff.

        A deadline beyond the maximum backoff means that the clock was set back, and is ignored.
        """
        if self.not_before is None:
            return False
        max_seconds = max([Backoff().most, *(backoff.most for backoff in self.spec.backoff.values())])
        return now < self.not_before <= now + timedelta(seconds=max_seconds)

    @property
    def min_ranks(self) -> int:
        """The minimum number of ranks required to start. A user's pin does not raise it."""
        if self.desired_ranks is None:
            return self.spec.min_ranks
        pinned = min(self.desired_ranks, self.target)  # it need not fill the replicas of an automatic layout
        return min(pinned, self.spec.min_ranks) if self.is_pinned_by_user else pinned

    @property
    def is_autoscaled(self) -> bool:
        """Whether the job autoscales into free capacity."""
        may_grow = self.spec.max_ranks > self.spec.first_ranks
        return self.desired_ranks is None and not self.spec.depends_on_ranks and may_grow

    @property
    def launch_limit(self) -> int:
        """The most ranks with which a generation starts.

        Tokenization restarts to grow, so it takes a rank for each remaining part at once. Its first generation
        counts the parts.
        """
        if not (self.spec.is_tokenizing and self.is_autoscaled):
            return self.target
        return max(self.target, min(self.spec.max_ranks, self.steps_total - self.step))


@dataclass(frozen=True, slots=True)
class PastFailure:
    """A stored failure: what ended an earlier generation."""

    kind: str
    step: int
    cause: str
    highest_step: int = 0
    """The highest step that the job had committed by then."""
    steps: int = 0
    """The number of steps that the generation made."""


@dataclass(frozen=True, slots=True)
class GenerationSpeed:
    """Throughput and startup cost of a generation."""

    ranks: int
    steps: int
    """Completed steps; 0 while the generation is live."""
    seconds: float
    """Training time; 0 while the generation is live."""
    stall: float
    """Seconds for which training stalled before the generation started."""
    start: float
    """Startup time of the joining ranks in seconds; 0 if none joined."""
    layout: Layout | None = None
    """Parallelism configuration; None in rows of earlier releases."""
    parts: frozenset[str] = frozenset()
    """The keys of `Generation.seconds`."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All committed rows that a decision about one job reads."""

    job: Job
    generation: Generation | None
    """The job's current generation, live or being launched."""
    hosts: tuple[Host, ...]
    past: tuple[PastFailure, ...] = ()
    next: Generation | None = None
    """The generation planned to succeed the current one without a restart."""
    last: int = 0
    """The highest number given to a generation so far."""
    generation_speeds: tuple[GenerationSpeed, ...] = ()
    """Throughput of each generation that has trained."""
    is_struck: bool = False
    """Whether a drill injected a fault into the current generation."""
    before: Generation | None = None
    """The generation that trained before the current one."""
    is_resumable: bool = False
    """Whether a script resumes at the step at which it is stopped; see `Continuation.is_resumable`."""
    changed: datetime | None = field(default=None, compare=False)
    """When the controller last wrote the job's row."""
    rescaled_at: tuple[datetime, ...] = ()
    """The time of each rank count change that no fault caused, oldest first."""
    sweep: str = ""
    """The sweep of which the job is a trial, if any."""
    sweep_stop: Reason = NOTHING
    """Why that sweep does not continue the job."""


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in a job's event history."""

    kind: str
    text: Reason
