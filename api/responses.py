"""Typed dictionaries for SDK responses.

Responses are the plain dicts that the API sent, and api/rest/schemas.py derives its models from these types. This
module imports nothing from Muster, because editors cannot resolve such imports in the installed package.
"""

from typing import Annotated, Any, Literal, TypedDict

Phase = Literal["WAITING", "LAUNCHING", "RUNNING", "REGROUPING", "DRAINING", "SUCCEEDED", "FAILED", "CANCELLED"]
TERMINAL_PHASES = frozenset({"SUCCEEDED", "FAILED", "CANCELLED"})
Part = Literal[
    "generations",
    "ranks",
    "layouts",
    "advice",
    "newcomers",
    "events",
    "metrics",
    "logs",
    "checkpoints",
    "epochs",
    "answers",
    "rollouts",
    "sources",
    "relatives",
]
"""The list resources of a job."""
JobWish = Literal["pause", "resume", "checkpoint", "cancel"]
NodeWish = Literal["drain", "cordon", "uncordon"]
Fault = Literal["kill", "stop", "drain", "node", "partition", "controller", "corrupt"]
Timestamp = Annotated[str, "ISO 8601, in UTC"]
NonFinite = Literal["inf", "-inf", "nan"]
"""A number that JSON cannot represent. `float()` parses it."""
OrNone = Any
"""None, typed as Any so that reading the result of a succeeded job needs no None check."""
SentenceParts = dict[str, Any]
"""Message code (`kind`) and arguments (`values`). GET /v1/sentences returns the templates in each language."""


class Best(TypedDict):
    """The checkpoint with the best value of the monitored metric."""

    step: int
    metric: str
    value: float
    weights_sha256: str


class Verdict(TypedDict):
    """The outcome of the comparison with plain MindSpore."""

    layout: str
    """The layout that was checked, or empty for the whole job."""
    outcome: str
    """passed or skipped. A mismatch fails the job."""
    text: str
    """What was compared, or why nothing was."""
    text_parts: SentenceParts | None


class StepCounts(TypedDict):
    """What became of a job's steps, including those before `start_from`. The counts add up to `steps`."""

    applied: int
    """Steps whose updates are in the weights."""
    skipped: int
    """Bad steps, which `on_anomaly` skipped or rolled back from."""
    overflowed: int
    """Steps that overflowed under the loss scale."""
    rolled_back: int
    """Other steps that a rollback discarded."""


class _OptionalResult(TypedDict, total=False):
    step_counts: StepCounts
    """Absent for plain scripts and replays, and for jobs that ended under release 0.3.0 or earlier."""
    peak_device_memory: int
    """On accelerators, the most bytes that one of the last ranks had allocated, from its startup to its last step."""
    bitwise_reproducible: bool
    """Present and False with `determinism: relaxed`, or if the job started from a checkpoint of such a job."""
    stopped_early: bool
    """Present if `early_stopping` ended the job before its last step."""
    best: Best
    """Present with `keep_best` or `early_stopping`, unless no evaluation was finite."""
    conformance: list[Verdict]
    """One verdict per layout. Absent for plain scripts, and for jobs that ended under release 0.2.0 or earlier."""


class Result(_OptionalResult):
    """The result of a succeeded job."""

    steps: int
    samples: int
    evaluation: dict[str, float | OrNone]
    """Final evaluation metrics. Non-finite values are None."""
    weights_sha256: str
    """Hash of the final weights. Empty for a planning job, or a script whose weights Muster did not observe."""
    ledger: str
    """Digest of the samples consumed, in order."""
    checkpoint: int


class Failure(TypedDict):
    """The cause of a job's failure."""

    kind: str
    text: str
    step: int
    traceback: str


class TrialPlace(TypedDict):
    """The sweep that created a job, and the number of the job's trial."""

    sweep: str
    number: int


class Job(TypedDict):
    """A job's status, progress and result."""

    id: str
    name: str
    owner: str
    team: str
    priority: str
    """The effective priority, which `muster priority` may have changed."""
    phase: Phase
    reason: str
    reason_parts: SentenceParts | None
    step: int
    steps_total: int
    epoch: int
    samples: int
    ranks: int
    generation: int
    replaying_from: int | None
    goodput: float | None
    """Fraction of the time since the first step spent on new steps that no anomaly discarded."""
    is_stalled: bool
    """Whether the ranks run but complete no step. The phase is then RUNNING or REGROUPING, and `reason` says why."""
    stalled_seconds: float
    steps_redone: int
    faults: int
    rescales: int
    """Number of rank count changes not caused by a fault."""
    steps_per_second: float | None
    """Recent throughput, including evaluation and checkpoint time. None unless the job is training."""
    seconds_left: float | None
    training_seconds: float | None
    """Time spent training, without queueing, startup and pauses. None if training has not begun."""
    desired_run: str
    desired_ranks: int | None
    desired_paused: bool
    is_suspended: bool
    """Whether the scheduler has preempted the whole job. It resumes from its checkpoint when its turn comes."""
    desired_layout: dict[str, int | str | None] | None
    """The most recently requested layout. `spec.layout` is the current one."""
    smaller_layout: dict[str, int | str | None] | None
    """The degraded layout in use while capacity is too low for a full replica."""
    conformance: str | None
    """The latest state of the comparison with plain MindSpore. None for a plain script, and before it begins."""
    conformance_parts: SentenceParts | None
    continuation: str | None
    """Where a waiting job continues, or what a running script would lose if it stopped. None in listings."""
    continuation_parts: SentenceParts | None
    metrics: dict[str, float | OrNone]
    """The latest value of each metric. Non-finite values are None."""
    non_finite_metrics: dict[str, NonFinite]
    """The latest values that are not finite, by metric name."""
    result: Result | OrNone
    """None unless the job succeeded."""
    failure: Failure | OrNone
    """None unless the job failed."""
    created: Timestamp
    changed: Timestamp
    as_of: Timestamp
    """Time of the controller's last update."""
    spec: dict[str, Any]
    """The spec, with the current labels."""
    note: str
    trial: TrialPlace | None
    """None unless the job belongs to a sweep."""
    etag: str


class ListedJob(Job):
    """A job in a listing. Its spec has no `params`."""

    columns: dict[str, Any]
    """The values of the requested columns. A missing value is None, and a non-finite one "inf", "-inf" or "nan"."""


class _Checked(TypedDict):
    spec: dict[str, Any]
    warnings: list[str]
    """Likely mistakes in the spec, and reasons why the job may stay queued."""
    warnings_parts: list[SentenceParts | None]
    """The code (`kind`) and arguments (`values`) of each warning."""


class Submission(_Checked):
    """A newly submitted job."""

    id: str


class DryRun(_Checked):
    """A validated spec for which no job was created."""

    id: None


class Strike(TypedDict):
    """An injected fault, with seconds to detection (`found`) and recovery (`back`), or why it was skipped (`said`)."""

    fault: Fault
    host: int
    at: Timestamp
    found: float | None
    back: float | None
    redone: int
    said: str


class Drill(TypedDict):
    """A fault injection report. `holds` is whether all guarantees held, or None while undecided."""

    id: int
    faults: list[Fault]
    seed: int
    twin: str | None
    ended: Timestamp | None
    strikes: list[Strike]
    steps_redone: int
    each_sample_once: bool | None
    equals_twin: bool | None
    holds: bool | None


class Profile(TypedDict):
    """A profiling run. `ended` is None while it records, and `said` explains any missing steps."""

    id: int
    steps: int
    created: Timestamp
    ended: Timestamp | None
    said: str
    said_parts: SentenceParts | None


class JobOnNode(TypedDict):
    """A job's ranks on one node: reserved resources, CPU use in cores and memory use in bytes."""

    job: str
    name: str
    ranks: int
    resources: dict[str, float]
    cpu: float | None
    memory: int | None


class DeviceInfo(TypedDict):
    """One accelerator of a node, as npu-smi or nvidia-smi reports it. A measurement that the tool lacks is None."""

    kind: str
    index: int | None
    """None if the tool reported a problem without naming a device."""
    model: str
    driver: str
    health: Literal["ok", "warning", "failed", "unknown"]
    detail: str
    utilization: float | None
    """A fraction from 0 to 1."""
    memory_used: int | None
    memory_total: int | None
    """In bytes, like memory_used."""
    temperature: float | None
    """In degrees Celsius."""
    hccl: Literal["unchecked", "failed", "outdated", "unreadable", "node", "cluster"] | None
    """For an NPU, the result of `muster doctor`'s HCCL checks. A pass holds within the node, or across the cluster."""
    is_schedulable: bool
    """False if running ranks may stay but no new rank should start, such as while the device's link is down."""


class Penalty(TypedDict):
    """A quarantine, which closes a node to all jobs, or its exclusion by one job."""

    kind: Literal["quarantine", "exclusion"]
    jobs: list[str]
    """The ids of the jobs that caused it, except for those of other teams."""
    until: Timestamp | None
    """None if it does not expire. The penalty for a device is extended while its fault lasts."""
    reason: str
    reason_parts: SentenceParts | None


class Node(TypedDict):
    """A cluster node. `closed` is the reason why it accepts no new ranks, or empty."""

    id: str
    name: str
    total: dict[str, float]
    labels: dict[str, str]
    """The operator's labels, and each kind of device's model and numeric class: `cpu-type`, `cpu-class`, etc."""
    devices: list[DeviceInfo]
    is_alive: bool
    closed: str
    closed_parts: SentenceParts | None
    leaves_by: Timestamp | None
    seen: Timestamp
    ranks: int
    jobs: list[JobOnNode]
    penalties: list[Penalty]


class Generation(TypedDict):
    """A period of training with a fixed set of ranks, and the reasons why it began and ended."""

    number: int
    state: Literal["PLANNED", "LIVE", "ENDED"]
    hosts: list[int]
    nodes: list[str | None]
    """The node of each entry in `hosts`."""
    why: str
    why_parts: SentenceParts | None
    planned_at: Timestamp
    live_at: Timestamp | None
    ended_at: Timestamp | None
    parked_at: Timestamp | None
    symptom_at: Timestamp | None
    from_step: int | None
    ended_step: int | None
    outcome: str
    cause: str
    cause_parts: SentenceParts | None
    seconds: dict[str, float]
    """Duration of each startup and step phase, in seconds."""
    seal: int | None
    addresses: list[str]
    is_closing: bool
    is_in_place: bool
    leaving: list[int]
    shares: list[int]
    """Micro-batches per data-parallel model copy. Empty if they are assigned evenly."""
    layout: dict[str, int | str | None] | None
    """The parallelism configuration. None in rows written by earlier releases."""
    smaller: dict[str, int | str | None] | None
    """The layout of the last replica, if it is degraded to fewer ranks."""
    is_grid: bool
    """Whether the ranks use the hierarchical all-reduce."""


class _Process(TypedDict):
    host: int
    generation: int
    node: str
    node_name: str
    pid: int
    state: str
    shard_seconds: float
    reduce_share: float
    """Fraction of step time spent in all-reduce, including waiting for peers."""
    bubble_share: float
    """Fraction of step time spent waiting for adjacent stages (the pipeline bubble)."""
    memory: int
    """Memory use in bytes, or 0 until it is measured."""


class Rank(_Process):
    """A training process, which computes the micro-batches in [first_shard, end_shard).

    With `layout.weights`, it computes every `weight_shards`-th of them, from `first_shard + weight_shard`. The range is
    empty for a hot standby (see `redundancy`).
    """

    rank: int
    first_shard: int
    end_shard: int
    stage: int
    """Pipeline stage, from 0."""
    part: int
    """Index in the tensor-parallel group, from 0."""
    weight_shard: int
    """Index in the weight sharding (ZeRO-3) group, from 0."""
    weight_shards: int
    """Size of that group."""


class Newcomer(_Process):
    """A joining rank. It gets a rank number and micro-batches once it has joined."""

    rank: None
    first_shard: None
    end_shard: None


class Needs(TypedDict):
    """Memory breakdown of a rank, in bytes."""

    weights: int
    gradients: int
    optimizer: int
    activations: int
    rest: int
    """Process overhead, partial gradient sums and checkpoint buffers."""


class LayoutChoice(TypedDict):
    """A candidate layout and its estimated cost."""

    tensor: int
    stages: int
    schedule: str
    optimizer: int
    weights: int
    transport: str
    """What the estimates assume: host or hccl."""
    copies: int
    """Data-parallel degree."""
    seconds: float
    """Estimated step time, in seconds."""
    memory: int
    """Estimated memory of the largest rank, in bytes."""
    needs: Needs
    rank_memory: list[int]
    """Estimated peak memory of each rank, in bytes."""
    fits: bool


class Advice(TypedDict):
    """A suggestion for improving throughput."""

    text: str
    text_parts: SentenceParts | None


class Event(TypedDict):
    """An entry in a job's event history."""

    id: int
    job: str
    generation: int
    at: Timestamp
    kind: str
    text: str
    text_parts: SentenceParts | None


class Point(TypedDict):
    """The value of a metric at one step. Non-finite values are None."""

    name: str
    step: int
    value: float | None
    non_finite: dict[str, NonFinite]
    """Empty for a finite value; otherwise, for example, {"value": "inf"}."""
    generation: int
    at: Timestamp | None


class Stretch(TypedDict):
    """A metric aggregated over the steps from `first` to `step`. Non-finite aggregates are None."""

    name: str
    first: int
    step: int
    at: Timestamp | None
    """When the point of `step` was stored."""
    min: float | None
    max: float | None
    mean: float | None
    non_finite: dict[str, NonFinite]
    """Those of `min`, `max` and `mean` that are not finite."""
    count: int
    nan_count: int
    """Number of NaN points. The aggregates skip them, and are NaN if there are no other points."""


class Line(TypedDict):
    """A log line of a rank."""

    id: int
    at: Timestamp
    host: int
    rank: int | None
    generation: int
    step: int
    text: str


class Checkpoint(TypedDict):
    """A published checkpoint."""

    number: int
    step: int
    generation: int
    at: Timestamp
    is_deleted: bool
    is_damaged: bool


class Answer(TypedDict):
    """The model's greedy answer to an evaluation prompt."""

    prompt: str
    """The last message of the prompt."""
    answer: str
    is_truncated: bool
    """Whether the token limit ended the answer."""


class Answers(TypedDict):
    """The answers of one evaluation."""

    step: int
    answers: list[Answer]
    error: str
    """Why answers are missing. Empty if none are."""
    error_parts: SentenceParts | None


class SampledCompletion(TypedDict):
    """A completion that a step has sampled and trained on."""

    text: str
    tokens: int
    is_truncated: bool
    """Whether the token limit ended the completion."""
    rewards: dict[str, float | None]
    """The reward of each function, before its weight. None if the function gave none, failed or timed out."""
    advantage: float
    """The weighted reward relative to those of the prompt's other completions. 0 in a job without rewards."""


class Rollout(TypedDict):
    """The first prompt of a step, and its group of completions."""

    step: int
    prompt: str
    """The last message of the prompt."""
    completions: list[SampledCompletion]
    error: str
    """Why the completions are missing. Empty if they are not."""
    error_parts: SentenceParts | None


class Source(TypedDict):
    """What a job has read of one source of its mixture, up to `step`."""

    name: str
    step: int
    share: float
    """Its fraction of the samples."""
    epochs: float
    tokens: int | None
    """None unless it is a token dataset."""
    evaluation: dict[str, float | None]
    """The latest metrics on its validation samples, such as eval_loss. `non_finite` names those that are None."""
    non_finite: dict[str, NonFinite]


class Relative(TypedDict):
    """A job that `start_from` connects with another."""

    id: str
    name: str
    phase: Phase
    desired_paused: bool
    is_suspended: bool
    is_stalled: bool
    step: int
    relation: Literal["ancestor", "branch"]
    branch_step: int | None
    """The step at which the branch, or the ancestor's child, started. None while that is not known yet."""


class _FormatWarning(TypedDict, total=False):
    warning: str
    """Present if vLLM would not serve the format as it was trained."""
    warning_parts: SentenceParts | None


class ExportFormat(_FormatWarning):
    """A format in which a job's model can be exported."""

    format: str


class Epoch(TypedDict):
    """A completed epoch. `ledger` is the digest of the samples it consumed."""

    epoch: int
    step: int
    ledger: str
