"""Which parts with fields of their own does a job's spec have?

Each refusal names field, value and remedy. It must not look at a cluster or a bundle.
"""

from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

from service.control.spec.coercion import (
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
    number,
    whole,
)
from service.control.spec.storable import refuse_unstorable
from workers.jobfolder.aliases import rename_layout_aliases
from workers.wire import protocol

UNIT = 10_000
"""Ray counts resources in whole parts of one by so many."""


class Part(BaseModel):
    """A part of a spec: unknown fields are refused, what is left empty is as if not given, values never change.

    What is typed loosely becomes what it means (see meant.py) before it is judged, so that a stored spec is plain.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, use_attribute_docstrings=True)

    @model_validator(mode="before")
    @classmethod
    def _has_fields(cls, value: Any) -> Any:
        if isinstance(value, cls):
            return value
        if not isinstance(value, dict):
            names = list(cls.model_fields)
            raise ValueError(f"must have fields of its own, {', '.join(names)}: write {{{names[0]}: ...}}")
        return {key: item for key, item in value.items() if item is not None or key not in cls.model_fields}

    @field_validator("*")
    @classmethod
    def _storable(cls, value: Any) -> Any:
        """See refuse_unstorable, wherever in a field it stands."""
        refuse_unstorable(value)
        return value


class Ranks(Part):
    """How many ranks: starts with `initial` (at least `min` when there is no room), stays within min and max."""

    initial: Shards = 1
    """With how many the job starts if there is room."""
    min: Shards = 1
    """With fewer it does not start, and does not go on."""
    max: Shards | None = None
    """The most it ever has. Default: ranks.initial."""

    @property
    def most(self) -> int:
        """The largest number of ranks; by default the initial one."""
        return self.max if self.max is not None else self.initial


class Layout(Part):
    """Over how many ranks one replica of the network is spread; the rest of the ranks are further replicas.

    No layout changes a bit of the result.
    """

    choice: Literal["given", "auto"] = "given"
    """With auto (or `layout: auto`) Muster chooses the layout in which the ranks there are train fastest, by what the
    network's cells take; the other fields say in which one the job begins."""
    tensor: Annotated[int, Field(gt=0, le=1024), BeforeValidator(whole)] = 1
    """So many ranks share the parts of each `ctx.Sum`."""
    stages: Annotated[int, Field(gt=0, le=1024), BeforeValidator(whole)] = 1
    """The network, an `nn.SequentialCell`, is cut between its cells into so many runs, each on ranks of its own."""
    schedule: Literal["1f1b", "gpipe", "interleaved"] = "1f1b"
    """In which order stages compute: with 1f1b they keep fewer activations than with gpipe; interleaved gives each rank
    two shorter stages, so that ranks wait less for the first shard and for the last."""
    optimizer: Annotated[int, Field(gt=0, le=1024), BeforeValidator(whole)] = 1
    """Over so many copies of the network the optimizer's states are spread; each copy needs less memory."""
    min: Annotated[int, Field(gt=0, le=1024), BeforeValidator(whole)] | None = None
    """With so few ranks a replica makes do while there is no room for more: each of them then holds more of the
    network. Default: no fewer than the layout says."""
    speeds: Speeds | None = None
    """How fast each rank of a copy of the network is beside the others, stage by stage, as 2-1: a faster one gets more
    of the network. Default: all alike, or as `balance` finds them."""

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
    def _has_as_many(self) -> Self:
        if self.min is not None and self.min > self.ranks:
            raise ValueError(f"layout.min is {self.min}, and a replica has {self.ranks} ranks; lower it")
        if self.speeds is not None and len(self.told.speeds) != self.network:
            raise ValueError(f"layout.speeds is {self.speeds}, and a copy of the network has {self.network} ranks; "
                             "give a number for each")  # fmt: skip
        return self

    @property
    def network(self) -> int:
        """The number of ranks that hold the network once, and compute the same shards."""
        return self.tensor * self.stages

    @property
    def ranks(self) -> int:
        """The number of ranks of a replica, which hold the whole state together."""
        return self.network * self.optimizer

    @property
    def told(self) -> protocol.Layout:
        """The same as ranks are told it."""
        return protocol.Layout(self.tensor, self.stages, self.schedule, self.optimizer, protocol.speeds_in(self.speeds))

    @property
    def even(self) -> Self:
        """The same for ranks that are equally fast."""
        return self if self.speeds is None else self.model_copy(update={"speeds": None})

    def allows(self, now: Self) -> bool:
        """Say whether a job for which this layout was asked for may be in another one."""
        return self.choice == "auto" or self == (now.even if self.speeds is None else now)

    @property
    def in_words(self) -> str:
        """How it spreads the network, as people write it."""
        said = self.model_dump(exclude_defaults=True, exclude={"choice", "min"})
        return ", ".join(f"{name}={value}" for name, value in said.items()) or "tensor=1, stages=1"


class Precision(Part):
    """In which numbers the network computes. Its weights and their updates have 32 bits in any case."""

    compute: Literal["fp32", "fp16", "bf16"] = "fp32"
    """With fp16 MindSpore chooses by operator: products in 16 bits, norms and softmax in 32."""
    loss_scale: LossScale | None = None
    """By how much the loss is multiplied, so that small gradients do not vanish; `dynamic`: half as much after a step
    that overflowed and was skipped, twice after 2000 that did not. Default: dynamic with fp16, else 1."""

    @field_validator("compute")
    @classmethod
    def _has_kernels(cls, value: str) -> str:
        if value == "bf16":
            raise ValueError("is bf16, for which MindSpore has no kernels on CPUs, where Muster trains; use fp16")
        return value


class Compress(Part):
    """What travels in fewer bits. It changes the result, in all layouts alike."""

    activations: Literal["fp32", "fp16"] = "fp32"
    """What passes between the cells of the network's chain, and so between stages, and its gradient."""
    gradients: Literal["fp32", "bf16"] = "fp32"
    """With bf16 every sum of gradients is rounded to 16 bits, and takes half as many bytes between nodes."""


class Resources(Part):
    """What one rank needs. `memory` in bytes, or with a unit: 2GiB, 500MB; `custom`: Ray resources by name."""

    cpu: NonNegative = 1
    """Cores, or a part of one."""
    gpu: NonNegative = 0
    """Refused: ranks train on CPUs and NPUs; jobs from before run on."""
    npu: NonNegative = 0
    """1, or a part of one: each rank trains on an Ascend NPU, which Muster was never tried on; first ask
    `muster doctor --device npu`. 0: on the CPU."""
    memory: Bytes = 0
    """In bytes, or with a unit: 2GiB, 500MB."""
    custom: dict[str, NonNegative] = {}
    """Resources that nodes offer by names of their own."""

    @field_validator("gpu", "npu")
    @classmethod
    def _whole_above_one(cls, value: float) -> float:
        if value > 1 and value != int(value):
            raise ValueError("must be whole above 1, since only a single device can be shared; round it")
        return value

    @field_validator("cpu", "gpu", "npu")
    @classmethod
    def _countable(cls, value: float) -> float:
        if abs(value * UNIT - round(value * UNIT)) > 1e-6 * max(1.0, value):
            raise ValueError(f"is finer than 1/{UNIT}, in which Ray counts; round it")
        return value

    @field_validator("custom")
    @classmethod
    def _named(cls, value: dict[str, float]) -> dict[str, float]:
        for name in value:
            if not name.strip() or name in ("CPU", "GPU", "NPU", "memory"):
                raise ValueError(f"{name!r} is no name of a custom resource; use cpu, gpu, npu, memory, or a name")
            cls._countable(value[name])
        return value

    def wanted(self) -> dict[str, float]:
        """Return what is asked for, by Ray's names, zeros left out."""
        named = {"CPU": self.cpu, "GPU": self.gpu, "NPU": self.npu, "memory": float(self.memory), **self.custom}
        return {name: amount for name, amount in named.items() if amount > 0}


class CheckpointPolicy(Part):
    """How often to save (0: not by this measure) and how many checkpoints to keep."""

    every_steps: Count = 0
    """After so many steps; 0: not by steps."""
    every_seconds: Seconds = 60
    """After so many seconds; 0: not by time."""
    keep: PositiveInt = 3
    """How many of the newest ones stay."""


class Backoff(Part):
    """Seconds before the next generation after a failure: `initial`, doubled each time, at most `most`."""

    initial: Seconds = 0.2
    """Seconds after the first failure; twice as many after each further one."""
    most: Seconds = 60
    """The longest wait."""


class StartFrom(Part):
    """The checkpoint of another job from which a job goes on: of a step, by default the newest."""

    job: Text
    """The other job's id."""
    step: Count | None = None
    """Which of its checkpoints. Default: the newest."""


class Scaling(Part):
    """How a job whose ranks nobody pinned follows the room there is, between ranks.initial and ranks.max."""

    patience: Seconds = 60
    """Seconds for which room must be free before the job grows into it, so that capacity that flickers moves nobody."""
    least_gain: Annotated[float, Field(ge=0, lt=1), BeforeValidator(number)] = 0.05
    """The share by which steps must become faster, by what was measured; less is not worth a change."""


class Limits(Part):
    """Seconds after which Muster waits no longer."""

    start: Timeout = 300
    """Until all ranks of a generation train."""
    step: Timeout = 60
    """Until a rank that finishes no part of a step, and for which peers wait, counts as hung: half of it when it
    fetches samples without using CPU time, a sixth when it computes without. 60 times as long in a job of one rank.
    Never less than 20 of its usual steps; a save may take 10 times as long, an evaluation or a compilation 60 times."""
    stop: Timeout = 120
    """Until ranks that leave have done their part in the save under way."""
    notice: Seconds = 30
    """From SIGTERM to a rank, which names no time, until its place is taken away."""
    park_for: Seconds = 600
    """Until ranks that wait in memory, fewer than ranks.min, save what they hold and give their hosts back."""
    lost_node: Timeout = 600
    """Until a node that cannot be reached no longer holds its job: one that Ray does not call dead, and that does not
    answer when a rank on it is to be ended."""
