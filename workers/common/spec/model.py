"""The job spec: an immutable pydantic model, its sections and its cross-field validation.

Errors name the field, the value and the remedy. Validation does not depend on the cluster or the code bundle.
"""

import math
import re
from collections.abc import Iterator
from typing import Annotated, Any, Literal, Self, get_args

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationInfo, field_validator, model_validator

from workers.common.jobfolder.aliases import rename_layout_aliases
from workers.common.jobfolder.command import is_plain_script, is_tokenizing
from workers.common.jobfolder.names import find_synonym
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import (
    HIDDEN,
    MAX_NUMBER,
    MAX_RANKS,
    UNSET_DIFFERS,
    BoundedCount,
    Bytes,
    CheckpointStep,
    Count,
    Epochs,
    LossScale,
    Name,
    NonNegative,
    PositiveInt,
    Script,
    Seconds,
    Speeds,
    Text,
    Timeout,
    Variables,
    check_storable,
    expand_command,
)
from workers.common.spec.quantities import to_float, to_int
from workers.common.spec.secret_names import SecretNames
from workers.common.wire import protocol
from workers.common.wire.devices import DeviceKind
from workers.common.wire.protocol import count_active_ranks

UNIT = 10_000
"""Ray counts resources in multiples of 1/UNIT."""
PROGRAM = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*")
DIGEST = re.compile(r"[0-9a-f]{64}")
FailureKind = Literal["USER", "RANK_CRASH", "MEMORY", "NODE_LOST", "PREEMPTED", "HANG", "STARTUP", "CORRUPTION", "DISK"]
FAILURES: tuple[str, ...] = get_args(FailureKind)
Priority = Literal["low", "normal", "high", "urgent"]
PRIORITIES: tuple[str, ...] = get_args(Priority)
Names = Annotated[list[Text], BeforeValidator(lambda value: value if isinstance(value, list) else [value])]


class Section(BaseModel):
    """Base of all spec models: immutable, rejects unknown fields, and treats null as unset.

    Loosely typed values are coerced before validation (see coercion.py), so stored specs are canonical.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, use_attribute_docstrings=True)

    @model_validator(mode="before")
    @classmethod
    def _drop_nulls(cls, value: Any) -> Any:
        if isinstance(value, cls):
            return value
        if not isinstance(value, dict):
            names = list(cls.model_fields)
            raise ValueError(Reason.of("section_not_mapping", names=", ".join(names), name=names[0]))
        return {key: item for key, item in value.items() if item is not None or key not in cls.model_fields}

    @field_validator("*")
    @classmethod
    def _storable(cls, value: Any) -> Any:
        return check_storable(value)


class Ranks(Section):
    """Elastic range of the rank count (world size)."""

    initial: Annotated[BoundedCount, UNSET_DIFFERS] = 1
    """Number of ranks to start with, if capacity allows."""
    min: Annotated[BoundedCount, UNSET_DIFFERS] = 1
    """Minimum number of ranks. The scheduler may shrink the job to this size when other jobs need the capacity.
    A plain script's default is ranks.initial.
    """
    max: BoundedCount | None = None
    """Maximum number of ranks. Default: ranks.initial."""

    @property
    def most(self) -> int:
        """Effective maximum number of ranks."""
        return self.max if self.max is not None else self.initial


class Layout(Section):
    """Parallelism configuration of one replica. Additional ranks form data-parallel replicas.

    All layouts produce bitwise-identical weights.
    """

    choice: Literal["given", "auto"] = "given"
    """With auto (or `layout: auto`), Muster profiles the network and selects the fastest layout for the available
    ranks. The other fields then set the initial layout.
    """
    tensor: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] = 1
    """Tensor-parallel degree: the number of ranks each `ctx.Sum` is split across. Alias: `tensor_parallel`."""
    stages: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] = 1
    """Pipeline-parallel degree: the number of pipeline stages into which the network is partitioned. With
    `execution: graph`, the network must be an `nn.SequentialCell`. Alias: `pipeline_parallel`.
    """
    schedule: Literal["1f1b", "gpipe", "interleaved"] = "1f1b"
    """Pipeline schedule. 1f1b needs less activation memory than gpipe. interleaved gives each rank two virtual stages,
    which shrinks the pipeline bubble.
    """
    optimizer: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] = 1
    """Optimizer state sharding (ZeRO-1): the number of data-parallel model copies that the state is sharded across."""
    weights: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] = 1
    """Fully sharded data parallelism (ZeRO-3): the number of data-parallel ranks that weights, gradients and optimizer
    state are sharded across. It needs `execution: blocks` or `eager`. Without a second replica, the loss of a rank
    repeats the steps since the last checkpoint. Alias: `weight_sharding`.
    """
    min: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] | None = None
    """Minimum number of ranks in a degraded replica, used while capacity is short. Each rank then holds more of the
    network. Default: the full replica size.
    """
    speeds: Speeds | None = None
    """Relative speed of each rank of a model copy, in stage order, such as 2-1. Faster ranks get larger partitions.
    Default: equal, or as measured with `balance`.
    """

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        if isinstance(value, dict):
            return rename_layout_aliases(value)
        if not isinstance(value, str):
            return value
        if find_synonym(value) == "layout.weights":
            raise ValueError(Reason.of("layout_weights_degree"))
        if value.strip().lower() != "auto":
            raise ValueError(Reason.of("layout_invalid"))
        return {"choice": "auto"}

    @model_validator(mode="after")
    def _check_rank_counts(self) -> Self:
        if self.min is not None and self.min > self.ranks:
            raise ValueError(Reason.of("layout_min_too_large", value=self.min, count=self.ranks))
        if self.speeds is not None and self.weights > 1:
            raise ValueError(Reason.of("layout_weights_speeds", value=self.speeds, count=self.weights))
        if self.speeds is not None and len(self.wire.speeds) != self.network:
            raise ValueError(Reason.of("layout_speeds_count", value=self.speeds, count=self.network))
        return self

    @property
    def model_parallel(self) -> int:
        """Number of ranks that compute one micro-batch together."""
        return self.tensor * self.stages

    @property
    def data_parallel(self) -> int:
        """Number of micro-batches that a replica computes at once."""
        return self.weights * self.optimizer

    @property
    def network(self) -> int:
        """Number of ranks that hold one model copy and share a range of micro-batches."""
        return self.tensor * self.weights * self.stages

    @property
    def ranks(self) -> int:
        """Number of ranks in a replica, which together hold the full model and optimizer state."""
        return self.network * self.optimizer

    @property
    def wire(self) -> protocol.Layout:
        """The layout in wire format."""
        speeds = protocol.speeds_in(self.speeds)
        return protocol.Layout(self.tensor, self.stages, self.schedule, self.optimizer, speeds, self.weights)

    @property
    def even(self) -> Self:
        """The layout with equal rank speeds."""
        return self if self.speeds is None else self.model_copy(update={"speeds": None})

    def allows(self, now: Self) -> bool:
        """Return whether the layout `now` satisfies this requested layout."""
        return self.choice == "auto" or self == (now.even if self.speeds is None else now)

    @property
    def cli_syntax(self) -> str:
        """The layout in CLI syntax."""
        fields = self.model_dump(exclude_defaults=True, exclude={"choice", "min"})
        return ", ".join(f"{name}={value}" for name, value in fields.items()) or "tensor=1, stages=1"


class Precision(Section):
    """Mixed precision settings. Weights and optimizer updates always use fp32."""

    compute: Literal["fp32", "fp16", "bf16"] = "fp32"
    """Compute dtype. fp16 and bf16 enable automatic mixed precision (AMP): matmuls in that dtype, norms and softmax in
    fp32. bf16 needs an Ascend 910B or later, except in the built-in recipes, which also run it on CPUs.
    """
    loss_scale: LossScale | None = None
    """Loss scale, which prevents gradient underflow. `dynamic` skips a step that overflows and halves the scale, and
    doubles it after 2000 steps without overflow. Default: dynamic with fp16, otherwise 1.
    """


class Compress(Section):
    """Communication compression. It changes the result, identically in every layout."""

    activations: Literal["fp32", "fp16"] = "fp32"
    """Dtype of activations and their gradients between top-level cells, including pipeline stage boundaries."""
    gradients: Literal["fp32", "bf16", "1bit"] = "fp32"
    """Format of the gradient all-reduce. bf16 rounds every partial sum and halves the traffic between nodes. 1bit sends
    about one bit per value and micro-batch, for slow networks.
    """


class Resources(Section):
    """Resources reserved for one rank."""

    cpu: NonNegative = 1
    """CPU cores per rank. May be fractional."""
    gpu: NonNegative = 0
    """NVIDIA GPUs per rank: 1 or a fraction. Needs CUDA 11 and cuDNN 8, and excludes `npu`. Untested on GPU hardware,
    so run `muster doctor --device gpu` first.
    """
    npu: NonNegative = 0
    """Ascend NPUs per rank: 1 or a fraction. A job without `npu` and `gpu` trains on the CPU. Untested on NPU
    hardware, so run `muster doctor --device npu` first.
    """
    memory: Bytes = 0
    """Memory per rank, in bytes or with a unit: 2GiB, 500MB. In blocks and eager mode, a layout that needs more is
    refused.
    """
    custom: dict[str, NonNegative] = {}
    """Custom Ray resources per rank, by name."""

    @field_validator("gpu", "npu")
    @classmethod
    def _check_device_fraction(cls, value: float) -> float:
        if value > 1 and value != int(value):
            raise ValueError(Reason.of("resource_fraction"))
        return value

    @field_validator("cpu", "gpu", "npu")
    @classmethod
    def _check_granularity(cls, value: float) -> float:
        if abs(value * UNIT - round(value * UNIT)) > 1e-6 * max(1.0, value):
            raise ValueError(Reason.of("resource_too_fine", unit=UNIT))
        return value

    @field_validator("custom")
    @classmethod
    def _check_custom_names(cls, value: dict[str, float]) -> dict[str, float]:
        for name in value:
            if not name.strip() or name in ("CPU", "GPU", "NPU", "memory"):
                raise ValueError(Reason.of("resource_name_reserved", name=name))
            cls._check_granularity(value[name])
        return value

    @property
    def device(self) -> DeviceKind:
        """The kind of device that computes."""
        if self.npu:
            return "npu"
        return "gpu" if self.gpu else "cpu"

    def wanted(self) -> dict[str, float]:
        """Return the nonzero amounts, keyed by Ray resource name."""
        named = {"CPU": self.cpu, "GPU": self.gpu, "NPU": self.npu, "memory": float(self.memory), **self.custom}
        return {name: amount for name, amount in named.items() if amount > 0}


class Placement(Section):
    """Constraints on the nodes that may run the job's ranks."""

    device_types: Names = []
    """Acceptable device types, such as 910B, as `muster node list` shows them. Each matches any type that contains it,
    ignoring case. For a job without accelerators, this is the CPU model. Default: any.
    """
    labels: dict[str, Names] = {}
    """Node labels (`muster serve node --label`), each with one acceptable value or a list of them."""
    exclude_nodes: Names = []
    """Names of nodes that the job must not use."""


class CheckpointPolicy(Section):
    """Periodic checkpointing policy."""

    every_steps: Count = 0
    """Checkpoint interval, in steps. 0 disables step-based checkpoints."""
    every_seconds: Seconds = 60
    """Checkpoint interval, in seconds or as a duration such as 10m. 0 disables time-based checkpoints.

    A program's interval grows, at most tenfold, while saving blocks more than 10% of the time.
    """
    keep: PositiveInt = 3
    """Number of most recent checkpoints to keep."""
    keep_every: Count = 0
    """Also save and keep a checkpoint at every multiple of this step count, for `muster replay` and `muster verify`."""
    keep_at: Annotated[list[PositiveInt], Field(max_length=1000)] = []
    """Also save and keep the checkpoints of these steps. `muster pretrain` lists up to five, for branches."""


class AnomalyLimits(Section):
    """Spike detection and the limits of `on_anomaly: skip` and `rollback`."""

    budget: Annotated[int, Field(gt=0, le=10_000), BeforeValidator(to_int)] = 10
    """Number of skips or rollbacks that the job tolerates. At the next bad step, it saves its state and fails.
    Consecutive spikes count once.
    """
    window: Annotated[int, Field(gt=0, le=10_000), BeforeValidator(to_int)] = 100
    """Number of recent steps with which a step is compared."""
    loss_factor: NonNegative = 2
    """A loss above this multiple of the window's highest loss is a spike. It also sets the limit for divergence.
    0 disables both tests.
    """
    gradient_factor: NonNegative = 5
    """A gradient norm above this multiple of the window's highest norm is a spike. 0 disables the test."""
    rollback_steps: PositiveInt = 100
    """Interval of the checkpoints for rollbacks, in steps. A rollback returns to the older of the last two."""

    @field_validator("loss_factor", "gradient_factor")
    @classmethod
    def _check_factor(cls, value: float) -> float:
        if 0 < value <= 1:
            raise ValueError(Reason.of("anomaly_factor_too_low"))
        return value


def is_loss(metric: str) -> bool:
    """Return whether a metric's name ends in loss, with or without a source as in eval_loss/code."""
    return any(name.lower().endswith("loss") for name in (metric, metric.partition("/")[0]))


class KeepBest(Section):
    """Selection of the best checkpoint by an evaluation metric."""

    metric: Text
    """Evaluation metric to monitor, such as eval_loss or eval_loss/SOURCE. The prefix eval_ is optional."""
    mode: Literal["min", "max"] | None = None
    """Whether the lowest or the highest value is best. A name that ends in loss, or loss/SOURCE, implies min."""

    @model_validator(mode="after")
    def _require_mode(self) -> Self:
        if self.mode is None and not is_loss(self.metric):
            raise ValueError(Reason.of("metric_mode_required", name=self.metric))
        return self


class EarlyStopping(Section):
    """Early stopping when the monitored metric no longer improves."""

    patience: PositiveInt
    """Number of consecutive evaluations without improvement after which training stops."""
    min_delta: NonNegative = 0
    """Amount by which an evaluation must beat the best value so far to count as an improvement."""


class Backoff(Section):
    """Exponential backoff before a restart."""

    initial: Seconds = 0.2
    """Delay after the first failure, in seconds. Doubles with each further failure in a row."""
    most: Seconds = 60
    """Maximum delay, in seconds."""


class StartFrom(Section):
    """The checkpoint of another job to resume from."""

    job: Text
    """Id of the source job."""
    step: CheckpointStep | None = None
    """Step of the checkpoint, or `best`. Default: the latest checkpoint."""


class Scaling(Section):
    """Autoscaling between ranks.initial and ranks.max, unless the rank count is pinned."""

    patience: Seconds = 60
    """Stabilization window, in seconds: how long the job trains before it grows beyond ranks.initial or changes nodes.
    With the fifo policy: how long capacity must stay free.
    """
    least_gain: Annotated[float, Field(ge=0, lt=1), BeforeValidator(to_float)] = 0.05
    """Minimum measured speedup that justifies a change, as a fraction (0.05 is 5%)."""


class Limits(Section):
    """Timeouts of a job."""

    start: Timeout = 300
    """Startup timeout, in seconds: the time allowed without progress in compiling, loading or restoring."""
    step: Timeout = 60
    """Hang timeout, in seconds, for a rank that makes no progress while its peers wait. If the rank uses no CPU time,
    half of it applies to data loading and a sixth to computation. It is multiplied by 10 for a checkpoint save, and by
    60 for evaluation, compilation and single-rank jobs. Never shorter than 20 typical steps, except that a node which
    makes no progress at all gets the unscaled value or 8 steps, whichever is longer. A job whose ranks are all
    deadlocked restarts after 10 times the value; a single-rank job only with the default. The unscaled value also
    limits the state transfer of a live layout change.
    """
    stop: Timeout = 120
    """Shutdown timeout, in seconds: the time allowed for leaving ranks to finish the checkpoint in progress."""
    notice: Seconds = 30
    """Preemption grace period, in seconds: the time assumed between a rank's SIGTERM and its eviction."""
    park_for: Seconds = 600
    """Idle timeout, in seconds: how long fewer than ranks.min ranks keep their state in memory before they save a
    checkpoint and release their resources.
    """
    lost_node: Timeout = 600
    """Unreachable-node timeout, in seconds: how long a job waits to stop a rank on a node that does not respond but
    that Ray still reports as alive.
    """


BUDGETS = {"USER": 1, "RANK_CRASH": 5, "MEMORY": 5, "HANG": 5, "STARTUP": 5, "NODE_LOST": 20, "PREEMPTED": None}
BUDGETS |= {"CORRUPTION": 3, "DISK": None}
"""Default retry budget per failure kind, for failures in a row. None means unlimited."""
PROGRAM_FIELDS = {"program": "", "shard_batch": 1}
"""Fields that programs require, with the placeholder values that script jobs get."""
SCRIPT_ARGUMENT_FIELDS = ("params", "epochs", "steps", "seed", "evaluate_every")
"""Settings that a script takes from its own command line."""
PROGRAM_ONLY_FIELDS = (
    "program",
    "layout",
    "redundancy",
    "precision",
    "compress",
    "recompute",
    "shards",
    "shard_batch",
    "accumulation_group_size",
    "convolutions",
    "balance",
    "pace_ms",
    "execution",
    "keep_best",
    "early_stopping",
    "eval_on_start",
    "on_anomaly",
    "anomaly",
    "audit",
    "shuffle",
)
"""Features that require Muster to run the training loop."""
ELASTIC_FIELDS = ("seed", "shards", "redundancy", "balance", "pace_ms", "audit", "convolutions")
"""Those of the above that an elastic script accepts."""


def _to_switch(value: Any) -> Any:
    """YAML 1.1 reads on and off as booleans."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return value


def _require_program_or_script(schema: dict[str, Any]) -> None:
    schema["required"] = [name for name in schema["required"] if name not in PROGRAM_FIELDS]
    schema["anyOf"] = [{"required": [*PROGRAM_FIELDS]}, {"required": ["script"]}]


class JobFields(Section):
    """The fields of a job spec, each validated independently."""

    model_config = ConfigDict(json_schema_extra=_require_program_or_script)

    name: Name
    """Job name, up to 63 characters. CLI commands accept it in place of the job id if it is unique."""
    script: Script = []
    """Script to run instead of a program: `train.py` or `-m pkg.train` with arguments, or a `python` or `msrun` command
    line.
    """
    elastic: bool = False
    """Train the script's `Model.train` call as a program, with recovery from memory, rescaling and one hash. The script
    sees `shards` workers on any number of ranks, and its batch size is the micro-batch size.
    """
    program: str
    """Entry point in the code folder, as module:function."""
    bundle: str
    """SHA-256 of the uploaded code folder; the CLI fills it in."""
    data: dict[str, str] = {}
    """Files and folders that are uploaded separately, up to 64 GiB each, and added to the code folder. In a job file: a
    list of paths, or a mapping from names to paths. The CLI replaces each path with its SHA-256.
    """
    labels: dict[str, Text] = {}
    """User-defined key-value pairs for filtering jobs."""
    team: Name | None = None
    """Team that owns the job and whose quota it uses. Default: your team, if you belong to only one."""
    priority: Priority = "normal"
    """Scheduling priority. A job can shrink and suspend jobs of lower priority, except within another team's quota."""
    max_runtime: Timeout | None = None
    """Maximum time that the job may hold ranks, in seconds or as a duration such as 12h. It then saves a checkpoint and
    fails. Time in the queue does not count.
    """
    params: dict[str, Any] = {}
    """Hyperparameters, passed to `build` as `ctx.params`."""
    ranks: Annotated[Ranks, UNSET_DIFFERS] = Ranks()
    """Number of rank processes (world size) and its elastic range."""
    layout: Layout = Layout()
    """Parallelism configuration of one replica, or `auto`. Default: data parallelism only."""
    redundancy: Annotated[int, Field(ge=0, le=1), BeforeValidator(to_int)] = 0
    """With 1, half of the replicas are hot standbys: they apply every update but compute no micro-batches, so the loss
    of a rank repeats no step.
    """
    execution: Annotated[protocol.Execution, UNSET_DIFFERS] = "graph"
    """Execution mode. graph compiles the whole network. blocks compiles each kind of block once, for large models.
    eager runs in PyNative mode. The weights depend on this value. If it is unset, a program that graph mode would not
    train as its Python code does is refused; an explicit graph trains it with a warning.
    """
    conformance: Annotated[protocol.Conformance, BeforeValidator(_to_switch)] = "auto"
    """Compare the first steps with plain MindSpore beside training, and fail the job if they differ. auto skips the
    unmodified fine-tuning, BERT and ResNet examples on CPUs, which on checks too. Does not change the weights.
    """
    precision: Precision = Precision()
    """Mixed precision settings."""
    compress: Compress = Compress()
    """Compression of the activations and gradients sent between ranks."""
    recompute: Literal["none", "all"] | list[Text] = "none"
    """Activation recomputation (gradient checkpointing): `all`, or a list of cell names. Trades step time for memory
    and does not change the result.
    """
    shards: BoundedCount | None = Field(default=None, validate_default=True)
    """Number of micro-batches per step, fixed for the life of the job. A rank with several uses gradient accumulation.
    The global batch size is shards × shard_batch; you can set `global_batch_size` instead. Default: ranks.max,
    excluding hot standbys. For an elastic script, it is the number of workers, by default ranks.initial.
    """
    shard_batch: PositiveInt
    """Micro-batch size, in samples. Alias: `micro_batch_size`."""
    accumulation_group_size: BoundedCount = 1
    """Number of consecutive micro-batches whose gradients are added in one buffer, as a power of two. Larger groups
    save memory, but a replica computes only whole groups. The weights depend on this value.
    """
    epochs: Epochs | None = None
    """Training length, in passes over the dataset. A fraction is rounded up to a step. Set either this or `steps`."""
    steps: PositiveInt | None = None
    """Training length, in optimizer steps. Set either this or `epochs`."""
    seed: Count = 0
    """Random seed for weight initialization, shuffling, data transforms and dropout."""
    shuffle: bool = True
    """Shuffle the samples in each epoch. false: use the dataset's own order, including a pipeline's own shuffling."""
    resources: Resources = Resources()
    """Resources reserved for each rank."""
    placement: Placement = Placement()
    """Acceptable device types and node labels."""
    threads: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] = 1
    """Threads per rank for matmuls and convolutions; programs use at most 4. The weights depend on this value."""
    convolutions: Literal["plain", "optimized"] = "plain"
    """Convolution kernels on x86-64 CPUs. optimized lets oneDNN choose the memory formats, which is faster, and needs
    MindSpore 2.10. The weights depend on this value.
    """
    python: Text | None = None
    """Python environment of the ranks: an interpreter path that exists on every node, such as /opt/envs/ms/bin/python,
    or a `requirements.txt` in the code folder, which each node installs once. Default: Muster's own environment.
    """
    environment: Variables = {}
    """Environment variables of every rank, set verbatim (including PATH and LD_PRELOAD). See also `secrets`."""
    secrets: SecretNames = []
    """Names of team secrets (`muster secret set`), which every rank gets as environment variables."""
    checkpoint: CheckpointPolicy = CheckpointPolicy()
    """Checkpoint interval and retention."""
    resume: Literal["auto", "muster", "script"] = "auto"
    """How a script that is not elastic continues after a restart. auto: from Muster's checkpoint if all its state can
    be restored, otherwise it is rerun. muster: from the checkpoint, even if some state is lost. script: it is always
    rerun.
    """
    evaluate_every: Count = 0
    """Evaluation interval, in steps. 0: only at the end, or after each epoch with `keep_best` or `early_stopping`."""
    eval_on_start: bool = False
    """Also evaluate before training, as step 0. `keep_best` and `early_stopping` ignore that evaluation."""
    keep_best: KeepBest | None = None
    """Save a checkpoint whenever an evaluation is the best so far, and keep the best in addition to checkpoint.keep."""
    early_stopping: EarlyStopping | None = None
    """Stop when the metric of `keep_best` no longer improves. Implies `keep_best`, by default with eval_loss."""
    on_anomaly: Literal["fail", "skip", "rollback"] = "fail"
    """Response to a non-finite loss or gradient. fail saves the last good state. skip drops the step, and rollback also
    undoes the steps before it; both respond to spikes too.
    """
    anomaly: AnomalyLimits = AnomalyLimits()
    """Spike thresholds, and the budget of skips and rollbacks."""
    audit: Annotated[float, Field(ge=0, le=1), BeforeValidator(to_float)] = 0
    """Fraction of the micro-batches that another replica recomputes to detect faulty hardware, such as 0.02."""
    replay_of: Annotated[Text | None, HIDDEN] = None
    """The job that this one recomputes. Only `muster replay` and `muster verify` set it."""
    budgets: dict[FailureKind, Count | None] = {}
    """Retry budget: the number of failures of each kind that the job tolerates in its whole life. null: unlimited.
    A kind that you omit has a default budget, which counts only failures in a row.
    """
    backoff: dict[FailureKind, Backoff] = {}
    """Restart backoff per failure kind: `initial` seconds, doubled after each failure in a row, up to `most`."""
    start_from: StartFrom | None = None
    """Resume from another job's checkpoint, including its step, optimizer state and data position. shards,
    shard_batch, seed and shuffle must match that job.
    """
    scaling: Scaling = Scaling()
    """Growth beyond ranks.initial."""
    track: list[Literal["tensorboard", "mlflow"]] = []
    """Experiment trackers that receive metrics during training: TensorBoard event files, or an MLflow run."""
    balance: Literal["even", "measured"] = "even"
    """Load balancing: assign micro-batches evenly, or by measured rank throughput. Does not change the result."""
    limits: Limits = Limits()
    """Timeouts, in seconds or as durations such as 90s, 10m or 2h."""
    pace_ms: Annotated[NonNegative, HIDDEN] = 0
    """For tests and demos: milliseconds to sleep after each micro-batch, to simulate accelerator time."""
    determinism: Literal["strict", "relaxed"] = "strict"
    """strict keeps the job on nodes of one numeric class. relaxed lets it span classes: replicas stay identical and
    each sample is used once per epoch, but the result is not bitwise reproducible.
    """
    transport: protocol.TransportChoice = "auto"
    """How NPUs exchange tensors: through host memory, or directly with HCCL. auto uses HCCL on nodes that have passed
    `muster doctor --device npu`. It does not change the result.
    """
    goal: Literal["train", "plan"] = "train"
    """With plan, the job does not train: one rank profiles the network's cells for `muster plan`. If the job allows a
    second rank, it measures link latency and bandwidth to another node.
    """

    @model_validator(mode="before")
    @classmethod
    def _fill_script_defaults(cls, value: Any) -> Any:
        """Fill in the program fields of a script job, and default a plain script's ranks.min to ranks.initial."""
        if not isinstance(value, dict) or not value.get("script"):
            return value
        value = expand_command(value)
        ranks: Any = value.get("ranks")
        lacks_minimum = isinstance(ranks, dict) and ranks.get("min") is None and ranks.get("initial") is not None
        if lacks_minimum and is_plain_script(value):
            value = value | {"ranks": ranks | {"min": ranks["initial"]}}
        return PROGRAM_FIELDS | {name: item for name, item in value.items() if item is not None}

    @model_validator(mode="before")
    @classmethod
    def _drop_layout_when_planning(cls, value: Any) -> Any:
        """Ignore the layout of a planning job, in which one rank profiles the whole network."""
        if not isinstance(value, dict) or value.get("goal") != "plan":
            return value
        return {name: item for name, item in value.items() if name not in ("layout", "redundancy")}

    @field_validator("shards")
    @classmethod
    def _default_workers(cls, value: int | None, info: ValidationInfo) -> int | None:
        """Store an elastic script's number of workers, so that a replay or a clone on other ranks keeps it."""
        ranks = info.data.get("ranks")  # absent if it failed validation
        return ranks.initial if value is None and ranks and info.data.get("elastic") else value

    @field_validator("accumulation_group_size")
    @classmethod
    def _require_power_of_two(cls, value: int) -> int:
        if value.bit_count() > 1:
            lower = 1 << (value.bit_length() - 1)
            raise ValueError(Reason.of("power_of_two", near=Reason.of("either_count", first=lower, second=2 * lower)))
        return value

    @field_validator("program")
    @classmethod
    def _program(cls, value: str, info: ValidationInfo) -> str:
        if not value and info.data.get("script", True):  # absent if `script` failed validation
            return value
        if not PROGRAM.fullmatch(value):
            raise ValueError(Reason.of("program_invalid"))
        return value

    @field_validator("python")
    @classmethod
    def _python(cls, value: str | None) -> str | None:
        if value is not None and not (value.startswith("/") or value.endswith(".txt")):
            raise ValueError(Reason.of("python_invalid"))
        return value

    @field_validator("data")
    @classmethod
    def _data(cls, value: dict[str, str]) -> dict[str, str]:
        for name, digest in value.items():
            if not DIGEST.fullmatch(digest):
                raise ValueError(Reason.of("data_digest_invalid", name=name))
        return value

    @field_validator("bundle")
    @classmethod
    def _bundle(cls, value: str) -> str:
        if not DIGEST.fullmatch(value):
            raise ValueError(Reason.of("bundle_field_invalid"))
        return value

    @property
    def is_execution_default(self) -> bool:
        """Whether the job is in graph mode without the user having chosen it."""
        return "execution" not in self.model_fields_set

    def dump_for_storage(self) -> dict[str, Any]:
        """Return the fields as JSON, from which the same spec validates. An unset `execution` stays null."""
        fields = self.model_dump(mode="json")
        return fields | {"execution": None} if self.is_execution_default else fields

    @property
    def keeps_best(self) -> bool:
        """Whether the job monitors a metric and keeps its best checkpoint."""
        return self.keep_best is not None or self.early_stopping is not None

    @property
    def is_tokenizing(self) -> bool:
        """Whether this is a job of `muster tokenize`."""
        return is_tokenizing(self.script)

    @property
    def is_plain_script(self) -> bool:
        """Whether the job runs a script's own training loop. An elastic script trains as a program does."""
        return bool(self.script) and not self.elastic

    @property
    def depends_on_ranks(self) -> bool:
        """Whether another rank count would change the result, as for a plain training script."""
        return self.is_plain_script and not self.is_tokenizing

    @property
    def micro_batch_count(self) -> int:
        """Number of micro-batches per step. Defaults to the maximum number of ranks that compute."""
        return self.shards if self.shards is not None else self.computing(self.max_ranks)

    @property
    def accumulation_group_count(self) -> int:
        """Number of accumulation groups per step. The last may be incomplete."""
        return math.ceil(self.micro_batch_count / self.accumulation_group_size)

    def computing(self, ranks: int) -> int:
        """Return how many of `ranks` compute micro-batches. The rest are hot standbys."""
        return count_active_ranks(ranks, self.layout.ranks, self.redundancy)

    @property
    def busy_ranks(self) -> int:
        """Largest rank count at which every rank computes a micro-batch or is a hot standby."""
        layout = self.layout
        replicas = min(
            self.micro_batch_count // layout.data_parallel, self.accumulation_group_count // layout.optimizer
        )
        return max(1, replicas) * layout.ranks * (1 + self.redundancy)

    @property
    def first_ranks(self) -> int:
        """Initial rank count if capacity allows: at least one replica."""
        if self.goal == "plan":  # the second rank measures the link between nodes
            return min(2, self.ranks.most)
        return max(self.ranks.initial, self.layout.ranks)

    @property
    def min_ranks(self) -> int:
        """Minimum rank count needed to train."""
        if self.goal == "plan":
            return 1
        return max(self.ranks.min, self.layout.ranks)

    @property
    def max_ranks(self) -> int:
        """Maximum rank count."""
        return max(self.ranks.most, self.layout.ranks)


class JobSpec(JobFields):
    """A training job. The global batch size is shards × shard_batch, regardless of the number of ranks."""

    @model_validator(mode="after")
    def _check_conflicts(self) -> Self:
        if found := [text for _, text in find_conflicts(self)]:
            raise ValueError(Reason.all(found))
        return self

    def in_layout(self, layout: Layout) -> Self:
        """Return a copy with another layout and the same number of micro-batches."""
        return self.model_copy(update={"layout": layout, "shards": self.micro_batch_count})

    def budget(self, kind: str) -> int | None:
        """Return the retry budget for a failure kind, or None if it is unlimited."""
        return self.budgets.get(kind, BUDGETS[kind])  # type: ignore[call-overload, no-any-return]


def can_use_kernels(spec: JobFields) -> bool:
    """Return whether Muster's CPU kernels apply to a job of the recipe. Otherwise it ignores `params.kernels`."""
    return spec.resources.device == "cpu" and spec.precision.compute != "fp16" and spec.execution != "graph"


def is_recipe(spec: JobFields) -> bool:
    """Recognize a job of the recipe. Other programs may have one of these fields."""
    names = spec.params.keys()
    return bool(spec.program == "program:build" and names & {"model", "config"} and names & {"data", "sources"})


def uses_kernels(spec: JobFields) -> bool:
    """Return whether this is a job of the recipe that computes with the kernels."""
    return is_recipe(spec) and bool(spec.params.get("kernels")) and can_use_kernels(spec)


def fill_execution(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a stored spec as clients see it, with the execution mode that applies."""
    is_unset = "execution" in stored and stored["execution"] is None
    return stored | {"execution": JobFields.model_fields["execution"].default} if is_unset else stored


def check_replica_multiple(ranks: int, each: int) -> Reason | None:
    """Return an error with the nearest valid counts if `ranks` is not a multiple of the replica size `each`."""
    if ranks % each == 0:
        return None
    lower = ranks - ranks % each
    near = Reason.of("either_count", first=lower, second=lower + each) if lower else each
    return Reason.of("ranks_not_multiple", each=each, near=near)


def describe_groups(spec: JobFields) -> dict[str, int]:
    """Return the arguments of a message about the limit that accumulation groups set on the ranks."""
    return {"value": spec.accumulation_group_size, "groups": spec.accumulation_group_count, "most": spec.busy_ranks}


def _without_auto_layout(spec: JobFields) -> JobFields:
    """Reset an automatic layout, which adapts to any rank count."""
    return spec if spec.layout.choice == "given" else spec.model_copy(update={"layout": Layout()})


def _length_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    if (spec.epochs is None) == (spec.steps is None):
        yield ("epochs", "steps", "script"), Reason.of("steps_or_epochs")


def _script_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    """Yield an error for each program-only field that a script job sets."""
    usual = spec.model_construct(shards=None)
    if spec.conformance == "on" and not spec.elastic:
        yield ("script", "elastic", "conformance"), Reason.of("script_conformance")
    for name in (*SCRIPT_ARGUMENT_FIELDS, *PROGRAM_ONLY_FIELDS):
        value = getattr(spec, name)
        is_default = value in (PROGRAM_FIELDS.get(name), getattr(usual, name, None))
        is_implied = name == "shards" and value == spec.max_ranks
        if is_default or is_implied or (spec.elastic and name in ELASTIC_FIELDS):
            continue
        if name in SCRIPT_ARGUMENT_FIELDS:
            entry = " ".join(spec.script[: 1 if spec.script[0].endswith(".py") else 2])
            yield ("script", "elastic", name), Reason.of("script_argument_field", field=name, script=entry)
        elif name in ELASTIC_FIELDS:
            yield ("script", "elastic", name), Reason.of("script_elastic_field", field=name)
        else:
            yield ("script", name), Reason.of("script_program_field", field=name)


def _elastic_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    if not spec.elastic:
        return
    if not spec.script or spec.is_tokenizing:
        yield ("script", "elastic"), Reason.of("elastic_needs_script")
        return
    if spec.resume != "auto":
        yield ("elastic", "resume"), Reason.of("elastic_resume", value=spec.resume)
    for name, value in (("layout", spec.layout.choice), ("goal", spec.goal)):
        if value in ("auto", "plan"):
            yield ("elastic", name), Reason.of("elastic_layout_field", field=name, value=value)


def _resume_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    if spec.resume != "auto" and not spec.script:
        yield ("script", "resume"), Reason.of("resume_needs_script", value=spec.resume)
    elif spec.resume == "script" and spec.start_from is not None:
        yield ("start_from", "resume"), Reason.of("resume_ignores_source")


def _hardware_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    if spec.precision.compute == "bf16" and spec.resources.device == "cpu" and not (spec.script or uses_kernels(spec)):
        yield ("precision", "resources", "params"), Reason.of("precision_bf16_on_cpu")
    if spec.determinism == "relaxed" and spec.is_plain_script and spec.ranks.most > 1:
        yield ("determinism", "script", "elastic", "ranks"), Reason.of("script_relaxed_ranks")


def _transport_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    share = spec.resources.npu
    if spec.is_plain_script and spec.transport != "auto":
        yield ("script", "elastic", "transport"), Reason.of("transport_script", value=spec.transport)
    elif spec.transport == "hccl" and not share:
        yield ("transport", "resources"), Reason.of("transport_needs_npu", kind=spec.resources.device.upper())
    elif spec.transport == "hccl" and share < 1:
        yield ("transport", "resources"), Reason.of("transport_shared_npu", value=format(share, "g"))


def find_sharding_conflicts(spec: JobFields, layout: Layout) -> Iterator[tuple[tuple[str, ...], Reason]]:
    """Yield the errors of a layout's weight sharding that no rank count resolves."""
    if layout.weights == 1 or spec.script:
        return
    if spec.execution == "graph":
        yield ("layout", "execution"), Reason.of("layout_weights_graph", value=layout.weights)
    if spec.micro_batch_count < layout.data_parallel:
        sizes = {"shards": spec.micro_batch_count, "least": layout.data_parallel}
        yield ("layout", "shards", "ranks"), Reason.of("layout_weights_idle", value=layout.weights, **sizes)


def _diagnosis_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    if spec.is_plain_script:
        for name in ("keep_every", "keep_at"):
            if getattr(spec.checkpoint, name):
                yield ("script", "elastic", "checkpoint"), Reason.of("script_elastic_field", field=f"checkpoint.{name}")
        return
    for name, is_used in (("on_anomaly", spec.on_anomaly != "fail"), ("audit", spec.audit > 0)):
        if is_used and spec.determinism == "relaxed":
            yield ("determinism", name), Reason.of("diagnosis_field_relaxed", field=name, value=getattr(spec, name))
    if spec.on_anomaly == "fail" and spec.anomaly != AnomalyLimits() and not spec.script:
        yield ("on_anomaly", "anomaly"), Reason.of("anomaly_limits_unused")


def _batch_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    most = spec.ranks.most
    if spec.busy_ranks < most and spec.elastic:
        yield ("ranks", "shards"), Reason.of("elastic_few_workers", value=spec.micro_batch_count, most=most)
    elif spec.busy_ranks < most and spec.accumulation_group_size > 1:
        yield ("ranks", "shards"), Reason.of("groups_below_ranks", **describe_groups(spec), count=most)
    elif spec.busy_ranks < most:
        yield ("ranks", "shards"), Reason.of("shards_below_ranks", value=spec.micro_batch_count, most=most)
    if spec.micro_batch_count * spec.shard_batch >= MAX_NUMBER:
        yield (
            ("ranks", "shards", "shard_batch"),
            Reason.of("batch_too_large", shards=spec.micro_batch_count, size=spec.shard_batch, most=MAX_NUMBER),
        )


def find_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], Reason]]:
    """Yield each cross-field error as (the fields involved, message)."""
    yield from find_sharding_conflicts(spec, spec.layout)  # also the initial layout of `auto` must run
    yield from _elastic_conflicts(spec)
    spec = _without_auto_layout(spec)
    yield from _script_conflicts(spec) if spec.script else _length_conflicts(spec)
    yield from _resume_conflicts(spec)
    yield from _hardware_conflicts(spec)
    yield from _transport_conflicts(spec)
    yield from _diagnosis_conflicts(spec)
    low = spec.ranks.min
    first = spec.ranks.initial
    most = spec.ranks.most
    if low > most:
        yield ("ranks",), Reason.of("ranks_min_above_max", least=low, most=most)
    elif not low <= first <= most:
        yield ("ranks",), Reason.of("ranks_initial_outside", value=first, least=low, most=most)
    each = spec.layout.ranks
    # layout.min permits fewer ranks than one replica. Out-of-range counts were reported above.
    least = 1 if low <= (spec.layout.min or 0) else low
    begin = first if low <= first <= most else 1
    for name, ranks in (("min", least), ("initial", begin), ("max", most)):
        # No rank count would fit a larger replica, which admission refuses by itself.
        if ranks > 1 and each <= MAX_RANKS and (why := check_replica_multiple(ranks, each)) is not None:
            yield ("ranks", "layout"), Reason.of("ranks_layout_conflict", field=name, value=ranks, why=why)
            break
    if spec.layout.min is not None and low > spec.layout.min:
        yield ("ranks", "layout"), Reason.of("layout_min_unused", value=spec.layout.min, least=low)
    if spec.redundancy and spec.first_ranks < 2 * each:
        yield (
            ("ranks", "layout", "redundancy"),
            Reason.of("redundancy_one_replica", value=first, least=2 * each),
        )
    yield from _batch_conflicts(spec)
