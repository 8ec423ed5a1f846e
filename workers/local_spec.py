"""Job spec parsing for local runs.

It accepts every field of the service's spec, but validates only those that affect local training. It uses msgspec so
that debugging a program needs none of the service's dependencies.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec

from workers.jobfolder import jobfile
from workers.jobfolder.aliases import AliasError, parse_duration, resolve_aliases
from workers.jobfolder.jobfile import changed
from workers.jobfolder.names import describe_unknown_field
from workers.numerics.mesh import count_active_ranks
from workers.wire.protocol import SPEEDS, Cadence, Execution, Layout, Precision, Work, speeds_in

Positive = Annotated[int, msgspec.Meta(ge=1)]
Count = Annotated[int, msgspec.Meta(ge=0)]
Seconds = Annotated[float, msgspec.Meta(ge=0)]


class LocalFailed(Exception):
    """A local run failed. The first line of the message is the cause."""


class LocalRefused(LocalFailed):
    """A local run could not start because of its spec or options."""


class LocalRanks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The rank range in the service. Locally it only determines the default of `shards`; `--ranks` sets the count."""

    initial: Positive = 1
    min: Positive = 1
    max: Positive | None = None


class LocalCheckpoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """When to save a checkpoint. A local run ignores `keep`."""

    every_steps: Count = 0
    every_seconds: Seconds = 0
    keep: Positive = 3


class LocalLayout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Parallelism configuration, fixed for the whole local run."""

    choice: Literal["given", "auto"] = "given"
    tensor: Positive = 1
    stages: Positive = 1
    schedule: Literal["1f1b", "gpipe", "interleaved"] = "1f1b"
    optimizer: Positive = 1
    min: Positive | None = None
    speeds: str | None = None


class LocalPrecision(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Mixed precision settings."""

    compute: Literal["fp32", "fp16"] = "fp32"
    loss_scale: Literal["dynamic"] | Annotated[float, msgspec.Meta(ge=1)] | None = None


class LocalCompress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Communication compression settings."""

    activations: Literal["fp32", "fp16"] = "fp32"
    gradients: Literal["fp32", "bf16"] = "fp32"


class LocalResources(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Device selection. Other resources are ignored."""

    gpu: Annotated[float, msgspec.Meta(ge=0)] = 0
    npu: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0
    cpu: Any = None
    memory: Any = None
    custom: Any = None


class LocalBackoff(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Ignored: local runs do not retry."""

    initial: Any = None
    most: Any = None


class LocalStartFrom(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Ignored: local runs start at step 0."""

    job: Any = None
    step: Any = None


class LocalScaling(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Ignored: local runs do not autoscale."""

    patience: Any = None
    least_gain: Any = None


class LocalLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Ignored: local runs have no timeouts."""

    start: Any = None
    step: Any = None
    stop: Any = None
    notice: Any = None
    park_for: Any = None
    lost_node: Any = None


class LocalSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The job spec of a local run."""

    program: str
    shard_batch: Positive
    name: str = ""
    script: list[str] = []
    """Rejected: scripts run locally with plain Python."""
    bundle: str = ""
    labels: dict[str, str] = {}
    params: dict[str, Any] = {}
    ranks: LocalRanks = LocalRanks()
    layout: LocalLayout = LocalLayout()
    precision: LocalPrecision = LocalPrecision()
    compress: LocalCompress = LocalCompress()
    recompute: Literal["none", "all"] | list[str] = "none"
    redundancy: Literal[0, 1] = 0
    shards: Positive | None = None
    epochs: Positive | None = None
    steps: Positive | None = None
    seed: Count = 0
    resources: LocalResources = LocalResources()
    threads: Positive = 1
    python: str | None = None
    environment: dict[str, str] = {}
    checkpoint: LocalCheckpoint = LocalCheckpoint()
    evaluate_every: Count = 0
    budgets: dict[str, Any] = {}
    backoff: dict[str, LocalBackoff] = {}
    limits: LocalLimits = LocalLimits()
    scaling: LocalScaling = LocalScaling()
    start_from: LocalStartFrom | None = None
    track: list[str] = []
    resume: str = "auto"
    balance: str = "even"
    pace_ms: Seconds = 0
    determinism: str = "strict"
    goal: str = "train"
    execution: Execution = "graph"

    @property
    def shard_count(self) -> int:
        """Number of micro-batches per step, with the same default as in the service."""
        each = layout_of(self).ranks
        return self.shards or count_active_ranks(max(each, self.ranks.max or self.ranks.initial), each, self.redundancy)


NAMES = {
    field.name: [
        name for kind in (field.type, *get_args(field.type)) for name in getattr(kind, "__struct_fields__", ())
    ]
    for field in msgspec.structs.fields(LocalSpec)
}
"""Each top-level spec field, with the names of its nested fields."""
UNKNOWN = re.compile(r"Object contains unknown field `(?P<name>.*?)`(?: - at `\$\.?(?P<outer>\w*).*`)?", re.DOTALL)
"""msgspec's error message for an unknown field."""


def _convert_error(error: msgspec.ValidationError, outer: str = "") -> LocalRefused:
    """Convert a validation error in the spec or its section `outer`, with a suggestion for a misspelled field."""
    if (found := UNKNOWN.fullmatch(str(error))) is None:
        return LocalRefused(f"invalid job {outer or 'spec'}: {error}")
    place = [*filter(None, [outer or found["outer"]]), found["name"]]
    return LocalRefused(f"invalid job spec: {'.'.join(place)}: {describe_unknown_field(place, NAMES)}")


def read_spec(path: Path, changes: Iterable[str] = ()) -> dict[str, Any]:
    """Read a job file or folder, apply KEY=VALUE overrides and resolve aliases. Raises LocalRefused."""
    try:
        return resolve_aliases(changed(jobfile.read_spec(path)[0], changes))
    except ValueError as error:
        raise LocalRefused(str(error)) from error


def checked(fields: dict[str, Any], ranks: int) -> LocalSpec:
    """Validate a spec for a run on `ranks` ranks. Raises LocalRefused."""
    if fields.get("script"):
        raise LocalRefused("invalid job spec: script: local runs take programs only; use `python SCRIPT`")
    try:
        # Not strict: 20.0 and "20" are accepted as integers, as in the service.
        spec = msgspec.convert(_normalize(fields), LocalSpec, strict=False)
    except msgspec.ValidationError as error:
        raise _convert_error(error) from error
    if (spec.steps is None) == (spec.epochs is None):
        raise LocalRefused("invalid job spec: set exactly one of epochs and steps")
    if spec.execution != "graph" and spec.resources.npu:
        raise LocalRefused(f"execution is {spec.execution}, which runs only on CPUs; use graph or remove resources.npu")
    if spec.resources.gpu:
        raise LocalRefused("invalid job spec: resources.gpu: only CPUs and NPUs are supported; remove it")
    if spec.layout.speeds is not None and not re.fullmatch(SPEEDS, spec.layout.speeds):
        raise LocalRefused(f"layout.speeds is {spec.layout.speeds!r}; give one positive integer per rank of a "
                           "model copy, such as 2-1")  # fmt: skip
    layout = layout_of(spec)
    each = layout.ranks
    if spec.layout.min is not None and spec.layout.min > each:
        raise LocalRefused(f"layout.min is {spec.layout.min}, but a replica has only {each} ranks; lower it")
    if layout.speeds and len(layout.speeds) != layout.network:
        raise LocalRefused(f"layout.speeds is {spec.layout.speeds}, but a model copy has {layout.network} "
                           "ranks; give one speed per rank")  # fmt: skip
    if ranks % each:
        raise LocalRefused(f"ranks is {ranks}, but the layout needs {each} per replica; use a multiple of {each}")
    if not 1 <= ranks // layout.network <= spec.shard_count:
        most = spec.shard_count * layout.network
        raise LocalRefused(f"ranks is {ranks}, outside [{each}, {most}]: each rank needs at least one micro-batch")
    return spec


def ranks_of(fields: dict[str, Any]) -> int:
    """Return the number of ranks per replica. Raises LocalRefused for an invalid layout."""
    try:
        asked = msgspec.convert(_normalize(fields).get("layout") or {}, LocalLayout, strict=False)
    except msgspec.ValidationError as error:
        raise _convert_error(error, "layout") from error
    return asked.tensor * asked.stages * asked.optimizer


def _normalize(fields: dict[str, Any]) -> dict[str, Any]:
    """Resolve aliases, `layout: auto` and durations, and drop null values. Raises LocalRefused."""
    try:
        fields = _drop_nulls(resolve_aliases(fields))
    except AliasError as error:
        raise LocalRefused(str(error)) from error
    if fields.get("layout") == "auto":
        fields["layout"] = {"choice": "auto"}
    for name in ("ranks", "checkpoint", "resources", "layout"):
        if isinstance(fields.get(name), dict):
            fields[name] = _drop_nulls(fields[name])
    if isinstance(checkpoint := fields.get("checkpoint"), dict) and "every_seconds" in checkpoint:
        checkpoint["every_seconds"] = parse_duration(checkpoint["every_seconds"])
    return fields


def _drop_nulls(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def layout_of(spec: LocalSpec) -> Layout:
    """Return the layout in wire format."""
    asked = spec.layout
    return Layout(asked.tensor, asked.stages, asked.schedule, asked.optimizer, speeds_in(asked.speeds))


def _precision_of(spec: LocalSpec) -> Precision:
    asked = spec.precision
    return Precision(asked.compute, asked.loss_scale, spec.compress.activations, spec.compress.gradients)


def npu_of(rank: int, part: float, visible: str) -> str:
    """Return the NPU id for a rank that uses the fraction `part` of a device, as Ray does in the service.

    `visible` lists the usable ids ("" for all). Raises LocalRefused if there are too few.
    """
    number = rank // int(1 / part)
    if not visible:
        return str(number)
    if number >= len(there := visible.split(",")):
        raise LocalRefused(f"rank {rank} has no NPU: ASCEND_RT_VISIBLE_DEVICES lists {len(there)} NPUs; "
                           "use fewer ranks, or let ranks share one: resources.npu=0.5")  # fmt: skip
    return there[number]


def work_of(spec: LocalSpec, folder: Path, host: int, storage: str) -> Work:
    """Build the startup message for one rank."""
    cadence = Cadence(spec.checkpoint.every_steps, spec.checkpoint.every_seconds)
    layout = layout_of(spec)
    return Work(
        job="local", host=host, code=str(folder), entry=spec.program, params=spec.params, seed=spec.seed,
        shards=spec.shard_count, shard_batch=spec.shard_batch, steps=spec.steps, epochs=spec.epochs,
        threads=spec.threads, checkpoint=cadence, evaluate_every=spec.evaluate_every, pace_seconds=spec.pace_ms / 1000,
        storage=storage, listen="127.0.0.1", environment=spec.environment,
        layout=layout, seat=host % layout.ranks, precision=_precision_of(spec), recompute=spec.recompute,
        npu=spec.resources.npu, legacy_numerics=False, execution=spec.execution,
    )  # fmt: skip
