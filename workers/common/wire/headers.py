"""Control data, such as the applied step and losses, that ranks all-gather in every step and after a rendezvous.

Every member receives every header, so no field may have an entry for each of a rank's tensors.
"""

import msgspec


class MicroBatchRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The results of one micro-batch."""

    micro_batch: int
    samples: int
    loss: float
    """The sum of its losses."""
    weight: float
    """The loss weight. Gradients are divided by the sum over all micro-batches."""
    ids: bytes
    """The digest of the sample ids that were actually loaded."""
    metrics: dict[str, tuple[float, float]]
    """A sum and its weight, by metric."""
    tokens: int | None = None
    non_finite_columns: tuple[int, ...] = ()
    """Listed only under a loss scale, where a non-finite sample would pass for an overflow."""


class PackedRecords(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rank's records that have the same metrics, as rows of numbers (workers/numerics/records.py)."""

    form: bytes
    """The metrics' names. They stay encoded, because most ranks send the same."""
    rows: bytes


class PendingSave(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pinned checkpoint that may not be published yet (workers/rank/checkpoints/save_queue.py)."""

    step: int
    generation: int
    """The generation in which the ranks copied their tensors."""
    partitions: int
    """The number of ranks per replica in that generation."""
    partition: int | None = None
    """The partition of which the announcing rank holds a copy."""


class StatsShare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rank's part of a step's gradient statistics (workers/numerics/update_stats.py)."""

    entries: bytes
    """The squared norms and sums of digests that this rank sends for all holders of these gradients."""
    checksum: int
    """The sum of the digests of all its gradients."""
    learning_rate: float | None
    """From the ranks that update the optimizer's first weight."""
    is_finite: bool
    has_non_finite_gradient: bool


class Header(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rank's status, sent to all members of its generation."""

    step: int
    applied: int
    """The number of steps applied, or -1 if the rank has no state."""
    plan: int
    """The generation of the newest plan it has."""
    flag: bool
    """In a step's all-reduce, whether the rank requests a checkpoint after this step. Otherwise the caller's flag."""
    state: bytes
    """The digest of its state, when a generation begins."""
    records: tuple[PackedRecords, ...]
    saved: int = -1
    """The latest checkpointed step known to the rank."""
    is_summed: bool = False
    """Whether the rank holds reduced gradients for the step after `applied`."""
    is_begun: bool = False
    """Whether the rank has started that optimizer step, so that all ranks must complete it."""
    stats_of: int = -1
    """The step whose update statistics the rank has applied, and can give to members that must complete it."""
    stats: StatsShare | None = None
    """In the exchange that precedes the update of a partitioned model or optimizer."""
    profile: tuple[int, int] = (0, 0)
    """The latest known profile request: its number and last step."""
    bucket_order: tuple[int, ...] = ()
    """The order in which its gradient buckets became ready, from one rank of each data-parallel group, once."""
    contribution: int = 0
    """In an all-reduce, the digest of the rank's partial sums."""
    initial_weights: int | None = None
    """In step 1, the sum of the digests of the initial weights of which the rank is the first holder."""
    pending: tuple[PendingSave, ...] = ()
    """The rank's pending saves, when a generation begins."""
