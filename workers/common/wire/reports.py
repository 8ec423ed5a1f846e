"""Status reports from ranks and hosts to the control plane.

Hosts may run an older release than the controller, so field names must not change and new fields need defaults.
"""

from collections.abc import Sequence

import msgspec

from workers.common.messages.reason import Json, Reason, kind_of
from workers.common.release import UNREPORTED_RELEASE
from workers.common.wire.costs import Survey
from workers.common.wire.progress import Progress
from workers.common.wire.protocol import Layout
from workers.common.wire.rollout_times import RolloutTimes

Counts = dict[str, float]
IN_STEPS = ("training", "evaluating", "saving")
"""The states of a rank within a generation. Its activity page is meaningful only in these."""
RESTART = "restart"
"""See `Failure.kind`."""


class Failure(msgspec.Struct, frozen=True):
    """A rank's fatal error."""

    kind: str
    """The failure class.

    - 'user': an error in the program; never retried.
    - 'step': an exception during a step.
    - 'storage': full or unavailable storage, or a node that cannot start ranks; retried.
    - 'rendezvous': a script's ranks could not form their process group; retried.
    - 'restart': no fault; a script's rank asks for a new generation (workers/script/verdicts.py).
    - 'corruption': a failed audit; the job restarts from a state of at most `step`.
    - 'muster': an internal error; never retried.
    """
    summary: str
    traceback: str
    step: int
    faulty_hosts: tuple[int, ...] = ()
    """The hosts that an audit has outvoted after they passed an earlier one."""
    outvoted_hosts: tuple[int, ...] = ()
    """The hosts that were outvoted in their first audit."""
    other_samples_hosts: tuple[int, ...] = ()
    """The hosts that load other samples than the majority."""


class Lost(msgspec.Struct, frozen=True):
    """The peers that a rank lost, and why."""

    ranks: tuple[int, ...]
    why: str
    is_cut: bool = False
    """Whether they could not be reached; otherwise they closed their connections."""


class Restored(msgspec.Struct, frozen=True):
    """The checkpoint from which a rank started."""

    lineage: int
    """Its number; 0: the rank started from the beginning."""
    step: int
    skipped: tuple[str, ...]
    """Newer checkpoints that did not verify, each with the reason."""


class Best(msgspec.Struct, frozen=True):
    """The step with the best value of the monitored metric."""

    step: int
    metric: str
    value: float
    weights_sha256: str = ""


class Verdict(msgspec.Struct, frozen=True):
    """The outcome of the conformance check in one layout, or in all if `layout` is empty."""

    layout: str
    outcome: str
    """'passed', 'failed' or 'skipped'."""
    text: str
    text_parts: Json | None = None

    @property
    def reason(self) -> Reason:
        """The text with its code."""
        return Reason(self.text, self.text_parts)


class StepCounts(msgspec.Struct, frozen=True):
    """What became of a job's steps. Each step is in one count."""

    applied: int = 0
    """Steps whose updates are in the weights."""
    skipped: int = 0
    """Bad steps, which `on_anomaly` skipped or rolled back from."""
    overflowed: int = 0
    """Steps that overflowed under the loss scale."""
    rolled_back: int = 0
    """Other steps that a rollback discarded."""

    @property
    def total(self) -> int:
        """The number of steps."""
        return self.applied + self.skipped + self.overflowed + self.rolled_back

    def describe(self) -> Reason:
        """Return the counts as a message."""
        return Reason.of("steps_not_applied", steps=self.total, **msgspec.structs.asdict(self))

    @property
    def metrics(self) -> dict[str, float]:
        """The counts of the steps that were not applied, as metrics."""
        counts = {"skipped": self.skipped, "overflowed": self.overflowed, "rolled_back": self.rolled_back}
        return {f"steps_{name}": float(count) for name, count in counts.items()}


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a finished job, also stored as its end record."""

    steps: int
    samples: int
    evaluation: Counts
    weights_sha256: str
    ledger: str
    checkpoint: int
    stopped_early: bool = False
    best: Best | None = None
    bitwise_reproducible: bool = True
    """False with `determinism: relaxed`, or if the job started from a checkpoint of such a job."""
    conformance: tuple[Verdict, ...] = ()
    step_counts: StepCounts | None = None
    """None for scripts and replays, and from ranks of release 0.3.0 or earlier."""
    peak_device_memory: int = 0
    """The most bytes that any of the last ranks had allocated on its accelerator before the final evaluation."""


class RankReport(msgspec.Struct, frozen=True):
    """What a rank process reports about itself; each report replaces the one before."""

    state: str = "starting"
    generation: int = 0
    step: int = 0
    """Committed steps: all ranks have applied them."""
    applied: int = 0
    """Steps that this rank has applied."""
    entered: int = 0
    """The committed steps with which it entered generation `lived`."""
    lived: int = 0
    """The last generation in which it trained."""
    steps_total: int = 0
    epoch: int = 0
    samples: int = 0
    address: str = ""
    pid: int = 0
    probe: dict[str, str] = {}
    numeric_class: dict[str, str] = {}
    seconds: Counts = {}
    metrics: Counts = {}
    restored: Restored | None = None
    saved: int = 0
    """The newest lineage number this rank published."""
    saved_step: int = -1
    """The latest checkpointed step known to this rank, whichever rank published it."""
    step_seconds: float = 0.0
    """Median recent step time in this generation, or 0 until enough steps have run."""
    shard_seconds: float = 0.0
    """Median time per micro-batch."""
    reduce_seconds: float = 0.0
    """Median all-reduce time per step, including the wait for the slowest rank."""
    bubble_seconds: float = 0.0
    """Median pipeline bubble per step."""
    notice: str = ""
    """The reason for a preemption notice, or empty."""
    trouble: str = ""
    """An external problem that blocks this healthy rank, such as unwritable storage."""
    lost: Lost | None = None
    failure: Failure | None = None
    result: Result | None = None
    load: float = 0.0
    """This rank's fraction of its data-parallel replica's compute, estimated at startup. 0 if not reported."""
    standby: "Standby | None" = None
    """The reply to the latest Prepare command, if the rank reshards within its process."""
    profiled: int = 0
    """The latest profile that this rank has finished."""
    notes: tuple[str, ...] = ()
    """Warnings for the program's author about possibly unexpected training behaviour."""
    message_parts: dict[str, Json] = {}
    """Codes and arguments of the texts in this report. Set only on the wire; see `message_codes`."""
    progress: Progress | None = None
    """The current startup phase, or None outside of one."""
    progress_seconds: float = 0.0
    """Seconds from the rank's launch to its latest startup progress. Set by the host."""
    work_seconds: float = 0.0
    """Median time to read and compute a micro-batch. Unlike `shard_seconds`, it includes what prefetching hides."""
    rollouts: RolloutTimes | None = None
    """Set in an on-policy job, once `step_seconds` is."""


class Record(msgspec.Struct, frozen=True, tag="record", omit_defaults=True):
    """An entry for the persistent store. The meaning of `name` and `value` depends on `kind`.

    - 'metric': the metric's name and value.
    - 'reading': a throughput or a script's metric, whose value may change when a step is repeated.
    - 'epoch': the epoch's ledger digest and number.
    - 'checkpoint': no name, and the lineage number.
    - 'resume', 'rerun': the text of an event about how a script continues after a restart.
    - 'conformance': the text of an event about the conformance check.
    - 'transport': the text of an event about the choice between the host and HCCL.
    - 'anomaly': the text of an event about a step that was not applied.
    - 'note': the text of a warning during training. A job keeps the first of each code.
    - 'fingerprint': the step's fingerprint as text (fingerprints.py).
    - 'rung': no name, and the divisor of the rung at which the ranks wait. It follows that step's metrics.
    - 'line': a log line and its Unix time.
    """

    kind: str
    generation: int
    step: int
    name: str
    value: float
    name_parts: Json | None = None
    """Code and arguments of an event's text."""


class Exit(msgspec.Struct, frozen=True):
    """How a rank process ended: a code, or the number of the signal that ended it."""

    code: int | None
    signal: int | None
    out_of_memory: bool
    tail: str


class Stuck(msgspec.Struct, frozen=True):
    """A suspected hang."""

    how: str
    """'stopped' by a signal, 'idle' (it uses no CPU time), 'busy' (it does), 'waiting' for its peers, or 'silent' (its
    host cannot be reached).
    """
    phase: str
    """The current activity (activity.py)."""
    step: int
    seconds: float
    """The duration of the condition."""
    is_certain: bool = False
    """Whether it has lasted so long that no slow disk explains it."""
    stack: str = ""
    """The stacks of its threads, and the last lines it wrote."""
    is_early: bool = False
    """Whether only the early timeout has expired (workers/host/hang_rules.py)."""
    is_deadlocked: bool = False
    """Whether the rank has shown no sign of work for the deadlock timeout. Hosts up to 0.6.0 do not report it."""


class Health(msgspec.Struct, frozen=True):
    """The result of a node health check, with four benchmark times in seconds."""

    compute: float
    memory: float
    disk: float
    storage: float
    wrong: str = ""
    """The reason why the node is unusable, or empty."""
    apart: str = ""
    """A connectivity or storage problem, which may not be this node's fault."""


class Usage(msgspec.Struct, frozen=True):
    """Current usage of a rank's process tree: CPU in cores and memory in bytes."""

    cpu: float
    memory: int
    disk_size: int = 0
    """The size of the scratch folder's disk in bytes, or 0 if it is unknown."""
    disk_free: int = 0


class Standby(msgspec.Struct, frozen=True):
    """The status of a standby for the job's next layout. One within the rank's process has the rank's address."""

    layout: Layout
    mesh_position: int = msgspec.field(name="seat")
    rank: RankReport = RankReport()
    exit: Exit | None = None


class HostReport(msgspec.Struct, frozen=True):
    """What a host reports about its rank."""

    host: int
    seq: int
    """Incremented on every change other than routine progress."""
    node: str
    term: int
    """The highest controller term seen."""
    generation: int
    """The generation of the latest forwarded plan."""
    rank: RankReport
    """The rank's own last report."""
    exit: Exit | None
    """How the rank process ended; None while it runs."""
    pending: int
    """The number of unacknowledged records."""
    stuck: Stuck | None = None
    health: Health | None = None
    usage: Usage | None = None
    standby: Standby | None = None
    """A standby process becomes the host's rank once it trains."""
    survey: Survey | str | None = None
    """The cost profile or an error message. None until requested."""
    features: frozenset[str] = frozenset()
    """What the host supports (features.py). Plain strings, since a later release may report unknown ones."""
    listens: str = ""
    """The address for link measurements, or empty if unsupported."""
    message_parts: dict[str, Json] = {}
    """Codes and arguments of the texts in this report. Set only on the wire; see `message_codes`."""
    release: str = UNREPORTED_RELEASE
    devices: tuple[int, ...] | None = None
    """The indexes of the rank's accelerators, as in the node's telemetry. None if they are unknown."""


class Batch(msgspec.Struct, frozen=True):
    """Records of a host. Asking for those after `last` acknowledges them."""

    last: int
    """The sequence number of the last record."""
    records: tuple[Record, ...]
    is_all: bool = True
    """Whether the batch includes all pending records."""


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """Why a host did not pass a command on: its term or generation is outdated, or no rank process runs."""

    why: str


FromRank = RankReport | tuple[Record, ...]


def merge_notes(reports: Sequence[RankReport]) -> tuple[str, ...]:
    """Return the first rank's notes, and one of each other kind. In graph mode, only the last stage tests the loss."""
    first, *others = reports
    known = {kind_of(Reason.recognize(note)) for note in first.notes}
    further: dict[str, str] = {}
    for note in dict.fromkeys(note for report in others for note in report.notes):
        further.setdefault(kind_of(Reason.recognize(note)), note)
    return (*first.notes, *(note for kind, note in further.items() if kind not in known))
