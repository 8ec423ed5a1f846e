"""Nested sections of the job spec."""

from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

from service.control.spec.coercion import (
    HIDDEN,
    Bytes,
    Count,
    LossScale,
    NonNegative,
    PositiveInt,
    Seconds,
    Shards,
    Speeds,
    Text,
    Timeout,
    to_float,
    to_int,
)
from service.control.spec.storable import check_storable
from workers.jobfolder.aliases import rename_layout_aliases
from workers.wire import protocol

UNIT = 10_000
"""Ray counts resources in multiples of 1/UNIT."""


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
            raise ValueError(f"must have fields of its own, {', '.join(names)}: write {{{names[0]}: ...}}")
        return {key: item for key, item in value.items() if item is not None or key not in cls.model_fields}

    @field_validator("*")
    @classmethod
    def _storable(cls, value: Any) -> Any:
        check_storable(value)
        return value


class Ranks(Section):
    """Elastic range of the rank count (world size)."""

    initial: Shards = 1
    """Number of ranks to start with, if capacity allows."""
    min: Shards = 1
    """Minimum number of ranks needed to start or continue training."""
    max: Shards | None = None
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
    """Pipeline-parallel degree: the number of pipeline stages into which the network, an `nn.SequentialCell`, is
    partitioned. Alias: `pipeline_parallel`.
    """
    schedule: Literal["1f1b", "gpipe", "interleaved"] = "1f1b"
    """Pipeline schedule. 1f1b needs less activation memory than gpipe. interleaved gives each rank two virtual stages,
    which shrinks the pipeline bubble.
    """
    optimizer: Annotated[int, Field(gt=0, le=1024), BeforeValidator(to_int)] = 1
    """Optimizer state sharding (ZeRO-1): the number of data-parallel model copies that the state is sharded across."""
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
        if value.strip().lower() != "auto":
            raise ValueError("must be auto, or have fields of its own, as {tensor: 2}")
        return {"choice": "auto"}

    @model_validator(mode="after")
    def _check_rank_counts(self) -> Self:
        if self.min is not None and self.min > self.ranks:
            raise ValueError(f"layout.min is {self.min}, and a replica has {self.ranks} ranks; lower it")
        if self.speeds is not None and len(self.told.speeds) != self.network:
            raise ValueError(f"layout.speeds is {self.speeds}, and a copy of the network has {self.network} ranks; "
                             "give a number for each")  # fmt: skip
        return self

    @property
    def network(self) -> int:
        """Number of ranks that hold one model copy and compute the same micro-batches."""
        return self.tensor * self.stages

    @property
    def ranks(self) -> int:
        """Number of ranks in a replica, which together hold the full model and optimizer state."""
        return self.network * self.optimizer

    @property
    def told(self) -> protocol.Layout:
        """The layout in wire format."""
        return protocol.Layout(self.tensor, self.stages, self.schedule, self.optimizer, protocol.speeds_in(self.speeds))

    @property
    def even(self) -> Self:
        """The layout with equal rank speeds."""
        return self if self.speeds is None else self.model_copy(update={"speeds": None})

    def allows(self, now: Self) -> bool:
        """Return whether the layout `now` satisfies this requested layout."""
        return self.choice == "auto" or self == (now.even if self.speeds is None else now)

    @property
    def in_words(self) -> str:
        """The layout in CLI syntax."""
        said = self.model_dump(exclude_defaults=True, exclude={"choice", "min"})
        return ", ".join(f"{name}={value}" for name, value in said.items()) or "tensor=1, stages=1"


class Precision(Section):
    """Mixed precision settings. Weights and optimizer updates always use fp32."""

    compute: Annotated[Literal["fp32", "fp16", "bf16"], Field(json_schema_extra={"enum": ["fp32", "fp16"]})] = "fp32"
    """Compute dtype. fp16 enables automatic mixed precision (AMP): matmuls in fp16, norms and softmax in fp32."""
    loss_scale: LossScale | None = None
    """Loss scale, which prevents gradient underflow. `dynamic` skips a step that overflows and halves the scale, and
    doubles it after 2000 steps without overflow. Default: dynamic with fp16, otherwise 1.
    """

    @field_validator("compute")
    @classmethod
    def _reject_bf16(cls, value: str) -> str:
        if value == "bf16":
            raise ValueError("is bf16, for which MindSpore has no kernels on CPUs, where Muster trains; use fp16")
        return value


class Compress(Section):
    """Communication compression. It changes the result, identically in every layout."""

    activations: Literal["fp32", "fp16"] = "fp32"
    """Dtype of activations and their gradients between top-level cells, including pipeline stage boundaries."""
    gradients: Literal["fp32", "bf16"] = "fp32"
    """Dtype of the gradient all-reduce. bf16 rounds every partial sum and halves the traffic between nodes."""


class Resources(Section):
    """Resources reserved for one rank."""

    cpu: NonNegative = 1
    """CPU cores per rank. May be fractional."""
    gpu: Annotated[NonNegative, HIDDEN] = 0
    """Not supported: new jobs that set it are rejected. Stored jobs keep running."""
    npu: NonNegative = 0
    """Ascend NPUs per rank: 1 or a fraction. 0 trains on the CPU. Untested on NPU hardware, so run `muster doctor
    --device npu` first.
    """
    memory: Bytes = 0
    """Memory per rank, in bytes or with a unit: 2GiB, 500MB."""
    custom: dict[str, NonNegative] = {}
    """Custom Ray resources per rank, by name."""

    @field_validator("gpu", "npu")
    @classmethod
    def _check_device_fraction(cls, value: float) -> float:
        if value > 1 and value != int(value):
            raise ValueError("must be whole above 1, since only a single device can be shared; round it")
        return value

    @field_validator("cpu", "gpu", "npu")
    @classmethod
    def _check_granularity(cls, value: float) -> float:
        if abs(value * UNIT - round(value * UNIT)) > 1e-6 * max(1.0, value):
            raise ValueError(f"is finer than 1/{UNIT}, in which Ray counts; round it")
        return value

    @field_validator("custom")
    @classmethod
    def _check_custom_names(cls, value: dict[str, float]) -> dict[str, float]:
        for name in value:
            if not name.strip() or name in ("CPU", "GPU", "NPU", "memory"):
                raise ValueError(f"{name!r} is no name of a custom resource; use cpu, gpu, npu, memory, or a name")
            cls._check_granularity(value[name])
        return value

    def wanted(self) -> dict[str, float]:
        """Return the nonzero amounts, keyed by Ray resource name."""
        named = {"CPU": self.cpu, "GPU": self.gpu, "NPU": self.npu, "memory": float(self.memory), **self.custom}
        return {name: amount for name, amount in named.items() if amount > 0}


class CheckpointPolicy(Section):
    """Checkpoint interval and retention."""

    every_steps: Count = 0
    """Checkpoint interval, in steps. 0 disables step-based checkpoints."""
    every_seconds: Seconds = 60
    """Checkpoint interval, in seconds or as a duration such as 10m. 0 disables time-based checkpoints."""
    keep: PositiveInt = 3
    """Number of most recent checkpoints to keep."""


class Backoff(Section):
    """Exponential backoff before a restart."""

    initial: Seconds = 0.2
    """Delay after the first failure, in seconds. Doubles with each further failure."""
    most: Seconds = 60
    """Maximum delay, in seconds."""


class StartFrom(Section):
    """The checkpoint of another job to resume from."""

    job: Text
    """Id of the source job."""
    step: Count | None = None
    """Step of the checkpoint. Default: the latest checkpoint."""


class Scaling(Section):
    """Autoscaling between ranks.initial and ranks.max, unless the rank count is pinned."""

    patience: Seconds = 60
    """Stabilization window, in seconds: how long capacity must stay free before the job scales up."""
    least_gain: Annotated[float, Field(ge=0, lt=1), BeforeValidator(to_float)] = 0.05
    """Minimum measured speedup that justifies a change, as a fraction (0.05 is 5%)."""


class Limits(Section):
    """Timeouts, in seconds or as durations such as 90s, 10m or 2h."""

    start: Timeout = 300
    """Startup timeout, in seconds: the time allowed until all ranks of a generation are training."""
    step: Timeout = 60
    """Hang timeout, in seconds, for a rank that makes no progress while its peers wait. If the rank uses no CPU time,
    half of it applies to data loading and a sixth to computation. It is multiplied by 10 for a checkpoint save, and by
    60 for evaluation, compilation and single-rank jobs. Never shorter than 20 typical steps.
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
