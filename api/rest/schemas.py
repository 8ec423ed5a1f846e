"""Request and response models of the REST API. The job spec is defined in workers.spec.model."""

import math
from datetime import datetime
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PositiveInt,
    ValidationError,
    ValidatorFunctionWrapHandler,
    field_validator,
)

from service.control.health.drill import Fault
from service.control.profile import MAX_STEPS
from workers.spec.coercion import check_storable
from workers.spec.model import JobSpec


class ResponseModel(BaseModel):
    """Base of response bodies."""

    model_config = ConfigDict(extra="ignore")


def finite(value: float | None) -> float | None:
    """Map NaN and infinity to None, because JSON cannot represent them."""
    return value if value is not None and math.isfinite(value) else None


class Status(ResponseModel):
    """Health status. `term` is the leader election term of the active controller."""

    status: str
    term: int | None = None


class JobView(ResponseModel):
    """A job's status, progress and result. A paused job has phase WAITING and `desired_paused` set."""

    id: str
    name: str
    phase: str
    reason: str
    reason_parts: dict[str, Any] | None
    """Message code and arguments (see GET /v1/sentences). Null in rows written by earlier releases."""
    step: int
    steps_total: int
    epoch: int
    samples: int
    ranks: int
    generation: int
    replaying_from: int | None
    goodput: float | None
    """Fraction of the time since the first step spent on new steps, excluding stalls and repeated steps."""
    stalled_seconds: float
    """Total time without training progress during regroups and restarts."""
    steps_redone: int
    """Committed steps that were repeated. Zero as long as the training state survived on some rank."""
    faults: int = 0
    """Number of rank failures and preemptions that the job recovered from."""
    rescales: int = 0
    """Number of rank count changes not caused by a fault."""
    steps_per_second: float | None = None
    """Recent throughput, including evaluation and checkpoint time. Null unless the job is training."""
    seconds_left: float | None = None
    """Estimated time remaining at that throughput."""
    desired_run: str
    desired_ranks: int | None
    desired_paused: bool
    desired_layout: dict[str, Any] | None = None
    """The most recently requested layout, or null if none. `spec.layout` is the current one."""
    smaller_layout: dict[str, Any] | None = None
    """The degraded layout in use while capacity is too low for a full replica."""
    metrics: dict[str, float | None]
    result: dict[str, Any] | None
    failure: dict[str, Any] | None
    created: datetime
    changed: datetime
    as_of: datetime
    """Time of the controller's last update. An old value means that no controller is active."""
    spec: dict[str, Any]
    """The stored spec. A spec from another release may no longer validate."""
    etag: str


class JobList(ResponseModel):
    """A page of jobs. `next` is the cursor of the next page, or null."""

    jobs: list[JobView]
    next: str | None = None


class Submitted(ResponseModel):
    """The result of a submission. `id` is null for a dry run.

    `warnings` lists likely mistakes in the spec, and reasons why the job may stay queued.
    """

    id: str | None
    spec: JobSpec
    warnings: list[str] = []


class Scale(BaseModel):
    """The requested number of ranks, or "auto" to return to autoscaling."""

    model_config = ConfigDict(extra="forbid", strict=True)

    ranks: PositiveInt | Literal["auto"]

    @field_validator("ranks", mode="wrap")
    @classmethod
    def _merge_union_errors(cls, value: Any, check: ValidatorFunctionWrapHandler) -> Any:
        """Report one error instead of one per union member."""
        try:
            return check(value)
        except ValidationError as error:
            raise ValueError("must be a number of ranks, at least 1, or 'auto'") from error


def _storable(text: str) -> str:
    check_storable(text)
    return text


class DrillWish(BaseModel):
    """A fault injection request: `count` faults in random order, by default one of each.

    `kill` and `stop` send SIGKILL and SIGSTOP to a rank. `drain` sends it SIGTERM as a preemption notice, without
    cordoning its node. `node` kills Ray on its node. `partition` disconnects its node for 15 s and requires root there.
    `controller` kills the controller. `twin` also runs a fault-free baseline for comparison.
    """

    model_config = ConfigDict(extra="forbid", strict=True)

    faults: Annotated[list[Fault], Field(min_length=1, max_length=6)]
    count: Annotated[int, Field(ge=1, le=1000)] | None = None
    seed: Annotated[int, Field(ge=0, lt=1 << 31)] | None = None
    twin: bool = False


class DrillView(ResponseModel):
    """A fire drill report.

    `strikes` lists each fault with its host, seconds to detection (`found`) and recovery (`back`), repeated steps, and
    the reason if it was skipped (`said`). `holds` is true if the job survived all faults, repeated no committed step,
    used each sample once per epoch and matched the baseline's weights. It is null while undecided or if no fault was
    injected.
    """

    id: int
    faults: list[str]
    seed: int
    twin: str | None
    ended: datetime | None
    strikes: list[dict[str, Any]]
    steps_redone: int
    each_sample_once: bool | None
    equals_twin: bool | None
    holds: bool | None


class DrillList(ResponseModel):
    """A job's fire drills, the oldest first."""

    items: list[DrillView]


class ProfileWish(BaseModel):
    """A profiling request: the number of steps to record."""

    model_config = ConfigDict(extra="forbid", strict=True)

    steps: Annotated[int, Field(ge=1, le=MAX_STEPS)] = 5


class ProfileView(ResponseModel):
    """A profiling run. `ended` is null while it records, and `said` explains any missing steps."""

    id: int
    steps: int
    created: datetime
    ended: datetime | None
    said: str
    said_parts: dict[str, Any] | None


class ProfileList(ResponseModel):
    """A job's profiles, the oldest first."""

    items: list[ProfileView]


class NodeWish(BaseModel):
    """A cordon or drain request. `deadline` applies to drains: the seconds until the node is removed."""

    model_config = ConfigDict(extra="forbid", strict=True)

    reason: Annotated[str, Field(max_length=500), AfterValidator(_storable)] = ""
    deadline: Annotated[float, Field(gt=0, lt=1 << 31, allow_inf_nan=False)] | None = None


class Link(ResponseModel):
    """A single-use login link for the web UI, and its lifetime in seconds."""

    path: str
    seconds: int


class Written(BaseModel):
    """A job spec as YAML text and as JSON fields. A request sets one, and the response has both."""

    model_config = ConfigDict(extra="forbid", strict=True)

    yaml: str | None = None
    spec: dict[str, Any] | None = None


class Bundle(ResponseModel):
    """A stored code folder."""

    digest: str
    size: int


class Rows(ResponseModel):
    """A list of plain rows."""

    items: list[dict[str, Any]]
