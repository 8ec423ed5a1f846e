"""What does the API show of a job and its parts? The public names; the spec itself is service.control.spec.model."""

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
from service.control.spec.model import JobSpec
from service.control.spec.storable import refuse_unstorable


class Shown(BaseModel):
    """A document of the API."""

    model_config = ConfigDict(extra="ignore")


def finite(value: float | None) -> float | None:
    """JSON has no NaN; null stands for it."""
    return value if value is not None and math.isfinite(value) else None


class Status(Shown):
    """Whether a process does its work; `term`: of the controller that leads."""

    status: str
    term: int | None = None


class JobView(Shown):
    """A job: where it stands, why, and what came of it."""

    id: str
    name: str
    phase: str
    reason: str
    reason_parts: dict[str, Any] | None
    """Its kind and values, by which GET /v1/sentences has it in other languages; null in rows of earlier releases."""
    step: int
    steps_total: int
    epoch: int
    samples: int
    ranks: int
    generation: int
    replaying_from: int | None
    goodput: float | None
    """The share of the time since the first step that went into steps committed for the first time."""
    stalled_seconds: float
    """Seconds without a step, over all regroups and restarts."""
    steps_redone: int
    """Committed steps that were made a second time: none, as long as one rank that held the state lived."""
    faults: int = 0
    """Ranks that it lost, or that were told to go, and without which it went on."""
    rescales: int = 0
    """How often it went on with more or fewer ranks, but for a fault."""
    steps_per_second: float | None = None
    """Of late, evaluations and saves included; null while it does not train."""
    seconds_left: float | None = None
    """Until its last step at that speed."""
    desired_run: str
    desired_ranks: int | None
    desired_paused: bool
    desired_layout: dict[str, Any] | None = None
    """The layout that was asked for last; null: the submitted one. `spec.layout` is that of its ranks."""
    smaller_layout: dict[str, Any] | None = None
    """That of its ranks instead, while there is too little room for a whole replica."""
    metrics: dict[str, float | None]
    result: dict[str, Any] | None
    failure: dict[str, Any] | None
    created: datetime
    changed: datetime
    as_of: datetime
    """When a controller last looked: all of this was so then. Long ago means that none leads."""
    spec: dict[str, Any]
    """As it was stored; one of another release may not be valid any more."""
    etag: str


class JobList(Shown):
    """A page of jobs, and the cursor of the next one, if there is one."""

    jobs: list[JobView]
    next: str | None = None


class Submitted(Shown):
    """What a submission came to; without an id when it was a dry run.

    `warnings`: what may be meant otherwise, and why it may wait for long.
    """

    id: str | None
    spec: JobSpec
    warnings: list[str] = []


class Scale(BaseModel):
    """How many ranks the job shall have; "auto" lets it be its spec's affair again."""

    model_config = ConfigDict(extra="forbid", strict=True)

    ranks: PositiveInt | Literal["auto"]

    @field_validator("ranks", mode="wrap")
    @classmethod
    def _one_refusal(cls, value: Any, check: ValidatorFunctionWrapHandler) -> Any:
        """Refuse in one sentence, not once for each of the two things it could have been."""
        try:
            return check(value)
        except ValidationError as error:
            raise ValueError("must be a number of ranks, at least 1, or 'auto'") from error


def _storable(text: str) -> str:
    refuse_unstorable(text)
    return text


class DrillWish(BaseModel):
    """Faults for a running job: `count` of them in random order, by default each one once.

    kill, stop: SIGKILL, SIGSTOP to a rank. drain: SIGTERM to a rank, the notice that its place will be taken away; its
    node stays open. node: its node's Ray is killed. partition: its node is cut off for 15 s, which needs root there.
    controller: it is killed. `twin`: the same job also runs undisturbed, to compare.
    """

    model_config = ConfigDict(extra="forbid", strict=True)

    faults: Annotated[list[Fault], Field(min_length=1, max_length=6)]
    count: Annotated[int, Field(ge=1, le=1000)] | None = None
    seed: Annotated[int, Field(ge=0, lt=1 << 31)] | None = None
    twin: bool = False


class DrillView(Shown):
    """What came of a fire drill.

    `strikes`: of each the fault, the host, seconds until it was found and until the job trained again, committed steps
    redone, and in `said` why it could not be done. `holds`: the job lived through all of them, redid no committed step,
    used each sample once an epoch, and has its twin's weights; null while that is open, or when nothing was struck.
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


class DrillList(Shown):
    """A job's fire drills, the oldest first."""

    items: list[DrillView]


class ProfileWish(BaseModel):
    """How many steps to record."""

    model_config = ConfigDict(extra="forbid", strict=True)

    steps: Annotated[int, Field(ge=1, le=MAX_STEPS)] = 5


class ProfileView(Shown):
    """A timeline of some steps. `said`: why it may lack some; `ended`: null while ranks record."""

    id: int
    steps: int
    created: datetime
    ended: datetime | None
    said: str
    said_parts: dict[str, Any] | None


class ProfileList(Shown):
    """A job's profiles, the oldest first."""

    items: list[ProfileView]


class NodeWish(BaseModel):
    """Why a node takes no new ranks; `deadline`, for a drain only: seconds until the node will be gone."""

    model_config = ConfigDict(extra="forbid", strict=True)

    reason: Annotated[str, Field(max_length=500), AfterValidator(_storable)] = ""
    deadline: Annotated[float, Field(gt=0, lt=1 << 31, allow_inf_nan=False)] | None = None


class Link(Shown):
    """Where the page opens once, within so many seconds."""

    path: str
    seconds: int


class Written(BaseModel):
    """A spec as YAML, as fields, or both: whichever is missing is made from the other."""

    model_config = ConfigDict(extra="forbid", strict=True)

    yaml: str | None = None
    spec: dict[str, Any] | None = None


class Bundle(Shown):
    """A stored code folder."""

    digest: str
    size: int


class Rows(Shown):
    """A list of plain rows."""

    items: list[dict[str, Any]]
