"""What is a job, as the controller sees it: its wishes, its generations, its hosts?

Frozen values. It must not decide anything.
"""

from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import accumulate, pairwise
from typing import Any

from service.control.spec.model import JobSpec
from service.control.spec.sections import Backoff, Layout, Ranks
from service.control.state.phases import GenerationState, HostState, Phase
from workers.messages.reason import NOTHING, Reason
from workers.numerics.sampling import deal

Json = dict[str, Any]
SUBMITTED = Reason.of("submitted")


@dataclass(frozen=True, slots=True)
class Host:
    """One RankHost: the actor that owns one rank process."""

    number: int
    """Never given to another host of the job."""
    generation: int
    """The generation it was launched for, or beside whose ranks it was launched."""
    node: str
    state: HostState = HostState.WANTED
    wanted_at: datetime | None = None
    leaves: Reason = NOTHING
    """Why it must leave as soon as the job can do without it; empty while it may stay."""
    leaves_by: datetime | None = None
    """When its place will be taken away, if that is known."""
    leaves_from: int | None = None
    """The job's step when it was told to leave."""
    seat: int = 0
    """Which pieces of a replica its rank holds, where a replica has several ranks. Seats in a smaller one count from
    there on (leftovers.py)."""
    next_layout: Json | None = None
    """The layout that the job is to take, for which it prepares another rank."""
    next_seat: int | None = None
    """The seat of that rank."""
    next_since: datetime | None = None
    is_ahead: bool = False
    """Whether it was launched for that layout, and has no rank in the present one."""
    fault: str = ""
    """The kind of failure by which it was lost."""
    lost_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Generation:
    """A stretch of a job's training with one fixed set of ranks."""

    number: int
    state: GenerationState
    hosts: tuple[int, ...]
    """The hosts' numbers, in the order of their ranks."""
    why: Reason
    """Why it was planned."""
    planned_at: datetime
    secret: str = field(repr=False)
    """With it the ranks prove to each other that they belong to this generation."""
    seal: int | None = None
    """It starts from the newest checkpoint below this lineage number."""
    addresses: tuple[str, ...] = ()
    """Where each rank listens; empty until all are ready."""
    live_at: datetime | None = None
    ended_at: datetime | None = None
    from_step: int | None = None
    ended_step: int | None = None
    is_closing: bool = False
    """Its ranks only save a checkpoint, and then give their hosts back."""
    parked_at: datetime | None = None
    """Since when too few ranks are left to train."""
    symptom_at: datetime | None = None
    """Since when something seems wrong whose cause is not known yet."""
    is_in_place: bool = False
    """Its ranks take the state from each other, not from a checkpoint."""
    leaving: tuple[int, ...] = ()
    """Hosts of the generation before that leave in order as this one begins."""
    shares: tuple[int, ...] = ()
    """How many shards each copy of the network computes, which is one rank or several; empty when all compute alike."""
    layout: Json | None = None
    """That of its ranks; None in rows of earlier releases (`Job.layout_in`)."""
    smaller: Json | None = None
    """The layout of its last replica, where that has fewer ranks than the others."""
    is_grid: bool = False
    """Its ranks are not all connected with each other."""
    outcome: str = ""
    """The kind of its end: a kind of failure, RESCALE, PAUSED, FINISHED…"""
    cause: Reason = NOTHING
    """The same in words."""
    seconds: Json = field(default_factory=dict)
    """How long the parts of its start and of its steps took."""

    def ranges(self, shards: int, each: int = 1) -> tuple[tuple[int, int], ...]:
        """Return which shards [begin, end) each rank computes; the `each` ranks of a copy compute the same."""
        dealt = pairwise(accumulate(self.shares, initial=0)) if self.shares else deal(shards, len(self.hosts) // each)
        return tuple(part for part in dealt for _ in range(each))

    @property
    def whole(self) -> tuple[int, ...]:
        """The hosts of whole replicas."""
        return self.hosts if self.smaller is None else self.hosts[: -Layout.model_validate(self.smaller).ranks]

    @property
    def rest(self) -> tuple[int, ...]:
        """The hosts of the smaller replica."""
        return self.hosts[len(self.whole) :]

    @property
    def ending(self) -> Reason:
        """Why it ended, as the reason for which the next generation starts."""
        match self.outcome:
            case "RESCALE":
                return self.cause
            case "PAUSED":
                return Reason.of("resumed")
            case _:
                return Reason.of("failed", outcome=self.outcome, why=self.cause)


@dataclass(frozen=True, slots=True)
class Job:
    """A job's row. Users write the fields `desired_…`, the controller those below them."""

    id: str
    spec: JobSpec
    created: datetime
    desired_run: str = "run"
    """'run' or 'cancel'."""
    desired_ranks: int | None = None
    """None: Muster chooses (`auto`)."""
    desired_leaving: tuple[int, ...] = ()
    """Hosts that an operator asked to leave."""
    desired_paused: bool = False
    desired_save: int | None = None
    """A checkpoint of this step or a later one is asked for."""
    desired_layout: Json | None = None
    """The layout that an operator asked for last; None: the spec's."""
    phase: Phase = Phase.WAITING
    reason: Reason = SUBMITTED
    ending: Phase | None = None
    """The phase that follows DRAINING."""
    generation: int = 0
    next_host: int = 1
    """The number for the next host."""
    step: int = 0
    """The highest step committed so far, also while a restart repeats earlier ones."""
    steps_total: int = 0
    epoch: int = 0
    samples: int = 0
    replaying_from: int | None = None
    """The step of the checkpoint from which steps up to `step` are repeated."""
    not_before: datetime | None = None
    """After a failure: no start before this time."""
    aim: int | None = None
    """How many ranks the scaling policy aims for; None: the spec's initial number."""
    whole: JobSpec | None = None
    """The spec in the layout to which the job returns; None unless it is cut smaller, for lack of room."""
    refused_layout: Json | None = None
    """The layout in which it could not start, until another one is asked for."""
    room_since: datetime | None = None
    """Since when there is room for more ranks."""
    scaling: str = ""
    """The scaling policy's last rule that was told to the user."""
    trouble: str = ""
    """What keeps its ranks from their work."""
    metrics: Json = field(default_factory=dict)
    probe: Json = field(default_factory=dict)
    """The digests that each rank's probe must give: those of the first rank."""
    numeric_class: Json = field(default_factory=dict)
    """What the result's bits depend on: CPU, versions, program, data."""
    result: Json | None = None
    failure: Json | None = None

    @property
    def wanted(self) -> int:
        """How many ranks it would have in a layout that suits their number."""
        return self.own if self.desired_ranks is not None or self.aim is None else self.aim

    @property
    def target(self) -> int:
        """How many ranks the job aims for.

        How many are wanted may not suit a layout that Muster chose, or one that the job is to leave.
        """
        may_not_suit = self.may_choose_layout or self.wishes_other_layout
        rest = self.wanted % self.spec.layout.ranks if may_not_suit else 0
        return max(self.spec.layout.ranks, self.wanted - rest) if rest else self.wanted

    @property
    def own(self) -> int:
        """How many ranks it keeps while other jobs wait for room."""
        return self.desired_ranks if self.desired_ranks is not None else self.spec.first_ranks

    def layout_in(self, generation: Generation) -> Layout:
        """Return the layout of a generation's ranks. Before jobs could change theirs, it was not stored with each."""
        return self.spec.layout if generation.layout is None else Layout.model_validate(generation.layout)

    @property
    def wishes_other_layout(self) -> bool:
        """Whether it has another layout than was asked for last, and could have that."""
        if self.desired_layout in (None, self.refused_layout):
            return False
        return not Layout.model_validate(self.desired_layout).allows((self.whole or self.spec).layout)

    @property
    def may_choose_layout(self) -> bool:
        """Whether its layout is left to Muster."""
        return (self.desired_layout or {"choice": self.spec.layout.choice}).get("choice") == "auto"

    def in_whole_layout(self) -> "Job":
        """Return the job as it is to be where there is room: in the layout that was asked for last."""
        if self.wishes_other_layout:
            return self.in_layout(Layout.model_validate(self.desired_layout))
        return self if self.whole is None else self.in_layout(self.whole.layout)

    def in_layout(self, layout: Layout) -> "Job":
        """Return the job with another layout. Probes are compared by what a rank holds, which is something else now."""
        return replace(self, spec=(self.whole or self.spec).in_layout(layout), whole=None, probe={})

    def cut_to(self, layout: Layout) -> "Job":
        """Return the job with the single replica for which there is room, until there is more."""
        whole = self.whole or self.spec
        if layout == whole.layout:
            return self.in_layout(layout)
        few = {"ranks": Ranks(initial=layout.ranks, min=layout.ranks)}
        return replace(self, spec=whole.in_layout(layout).model_copy(update=few), whole=whole, probe={}, aim=None)

    def backs_off(self, now: datetime) -> bool:
        """Say whether the job still waits after a failure. A time too far off is ignored: the clock was set back."""
        if self.not_before is None:
            return False
        most = max([Backoff().most, *(backoff.most for backoff in self.spec.backoff.values())])
        return now < self.not_before <= now + timedelta(seconds=most)

    @property
    def least(self) -> int:
        """How many ranks it must have to start."""
        return self.desired_ranks if self.desired_ranks is not None else self.spec.least_ranks

    @property
    def follows_capacity(self) -> bool:
        """Whether it may grow beyond its own ranks where there is room. With others a script trains otherwise."""
        return self.desired_ranks is None and not self.spec.script and self.spec.most_ranks > self.spec.first_ranks


@dataclass(frozen=True, slots=True)
class PastFailure:
    """A stored failure: what ended an earlier generation."""

    kind: str
    step: int
    cause: str


@dataclass(frozen=True, slots=True)
class GenerationSpeed:
    """How fast a generation trained, and what its start cost."""

    ranks: int
    steps: int
    """Steps it made; 0 while it lives."""
    seconds: float
    """Seconds in which it made them; 0 while it lives."""
    stall: float
    """Seconds in which nobody trained before it began."""
    start: float
    """Seconds until its newcomers were ready; 0 when it had none."""
    layout: Json | None = None
    """That of its ranks; None in rows of earlier releases."""
    parts: frozenset[str] = frozenset()
    """Of what its row has the seconds."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All committed rows that a decision about one job reads."""

    job: Job
    generation: Generation | None
    """The job's current generation, live or being launched."""
    hosts: tuple[Host, ...]
    past: tuple[PastFailure, ...] = ()
    next: Generation | None = None
    """The generation planned to follow it in place."""
    last: int = 0
    """The highest number given to a generation so far."""
    lived: tuple[GenerationSpeed, ...] = ()
    """Of each generation that has trained."""
    is_struck: bool = False
    """Whether a fire drill struck the current generation."""
    before: Generation | None = None
    """The generation that trained before the current one."""


@dataclass(frozen=True, slots=True)
class Event:
    """One line of a job's story."""

    kind: str
    text: Reason
