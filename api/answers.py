"""Typed dictionaries for SDK responses.

Responses are the plain dicts that the API sent, and tests check them against these types. Timestamps are ISO 8601
strings in UTC. This module imports nothing from Muster, because editors cannot resolve such imports in the installed
package.
"""

from typing import Any, Literal, TypedDict

Phase = Literal["WAITING", "LAUNCHING", "RUNNING", "REGROUPING", "DRAINING", "SUCCEEDED", "FAILED", "CANCELLED"]
Part = Literal[
    "generations", "ranks", "layouts", "advice", "newcomers", "events", "metrics", "logs", "checkpoints", "epochs"
]
"""The list resources of a job."""
JobWish = Literal["pause", "resume", "checkpoint", "cancel"]
NodeWish = Literal["drain", "cordon", "uncordon"]
Fault = Literal["kill", "stop", "drain", "node", "partition", "controller"]
OrNone = Any
"""None, typed as Any so that reading the result of a succeeded job needs no None check."""
SentenceParts = dict[str, Any]
"""Message code (`kind`) and arguments (`values`). GET /v1/sentences returns the templates in each language."""


class Result(TypedDict):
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


class Job(TypedDict):
    """A job's status, progress and result."""

    id: str
    name: str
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
    """Fraction of the time since the first step spent on new steps, excluding stalls and repeated steps."""
    stalled_seconds: float
    steps_redone: int
    faults: int
    rescales: int
    steps_per_second: float | None
    seconds_left: float | None
    desired_run: str
    desired_ranks: int | None
    desired_paused: bool
    desired_layout: dict[str, int | str | None] | None
    """The most recently requested layout. `spec.layout` is the current one."""
    smaller_layout: dict[str, int | str | None] | None
    """The degraded layout in use while capacity is too low for a full replica."""
    metrics: dict[str, float | OrNone]
    result: Result | OrNone
    """None unless the job succeeded."""
    failure: Failure | OrNone
    """None unless the job failed."""
    created: str
    changed: str
    as_of: str
    """Time of the controller's last update."""
    spec: dict[str, Any]
    etag: str


class _Checked(TypedDict):
    spec: dict[str, Any]
    warnings: list[str]
    """Likely mistakes in the spec, and reasons why the job may stay queued."""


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
    at: str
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
    ended: str | None
    strikes: list[Strike]
    steps_redone: int
    each_sample_once: bool | None
    equals_twin: bool | None
    holds: bool | None


class Profile(TypedDict):
    """A profiling run. `ended` is None while it records, and `said` explains any missing steps."""

    id: int
    steps: int
    created: str
    ended: str | None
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


class Node(TypedDict):
    """A cluster node. `closed` is the reason why it accepts no new ranks, or empty."""

    id: str
    name: str
    total: dict[str, float]
    is_alive: bool
    closed: str
    closed_parts: SentenceParts | None
    leaves_by: str | None
    seen: str
    ranks: int
    jobs: list[JobOnNode]
