"""What stands in an answer of the SDK about something that a job has many of? Types, as those of answers.py.

It must not import anything else of Muster.
"""

from typing import Literal, TypedDict

from .answers import SentenceParts


class Generation(TypedDict):
    """A period of training with a fixed set of ranks, and the reasons why it began and ended."""

    number: int
    state: Literal["PLANNED", "LIVE", "ENDED"]
    hosts: list[int]
    nodes: list[str | None]
    """The node of each entry in `hosts`."""
    why: str
    why_parts: SentenceParts | None
    planned_at: str
    live_at: str | None
    ended_at: str | None
    parked_at: str | None
    symptom_at: str | None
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

    The range is empty for a hot standby (see `redundancy`).
    """

    rank: int
    first_shard: int
    end_shard: int
    stage: int
    """Pipeline stage, from 0."""
    part: int
    """Index in the tensor-parallel group, from 0."""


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
    copies: int
    """Data-parallel degree."""
    seconds: float
    """Estimated step time, in seconds."""
    memory: int
    """Estimated memory of the largest rank, in bytes."""
    needs: Needs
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
    at: str
    kind: str
    text: str
    text_parts: SentenceParts | None


class Point(TypedDict):
    """The value of a metric at one step. Non-finite values are None."""

    name: str
    step: int
    value: float | None
    generation: int
    at: str | None


class Stretch(TypedDict):
    """A metric aggregated over the steps from `first` to `step`."""

    name: str
    first: int
    step: int
    min: float | None
    max: float | None
    mean: float | None
    count: int


class Line(TypedDict):
    """A log line of a rank."""

    id: int
    at: str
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
    at: str
    is_deleted: bool


class Epoch(TypedDict):
    """A completed epoch. `ledger` is the digest of the samples it consumed."""

    epoch: int
    step: int
    ledger: str
