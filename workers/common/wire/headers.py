"""Control data, such as the applied step and losses, that ranks all-gather in every step and after a rendezvous."""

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


class PendingSave(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pinned checkpoint that may not be published yet (workers/rank/save_queue.py)."""

    step: int
    generation: int
    """The generation in which the ranks copied their tensors."""
    partitions: int
    """The number of ranks per replica in that generation."""
    partition: int | None = None
    """The partition of which the announcing rank holds a copy."""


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
    records: tuple[MicroBatchRecord, ...]
    saved: int = -1
    """The latest checkpointed step known to the rank."""
    is_summed: bool = False
    """Whether the rank holds reduced gradients for the step after `applied`."""
    is_begun: bool = False
    """Whether the rank has started that optimizer step, so that all ranks must complete it."""
    squares: dict[str, float] = {}
    """The squared norm of each local gradient, for global norm clipping (workers/numerics/clipping.py)."""
    squares_of: int = -1
    """The step of these gradients."""
    profile: tuple[int, int] = (0, 0)
    """The latest known profile request: its number and last step."""
    tensor_keys: bytes = b""
    """The tensors that it can checkpoint, when a generation begins (workers/rank/saving.py)."""
    bucket_order: tuple[int, ...] = ()
    """The order in which its gradient buckets became ready, in a generation's first step (collectives/buckets.py)."""
    learning_rate: float | None = None
    """The learning rate of step `squares_of`, from the ranks that update the optimizer's first weight."""
    digests: dict[str, int] = {}
    """The digest of each reduced gradient of step `squares_of`."""
    is_finite: bool = True
    """Whether these gradients may be applied."""
    contribution: int = 0
    """In an all-reduce, the digest of the rank's partial sums."""
    slots: bytes = b""
    """The names of these sums, in a generation's first step."""
    weights: dict[str, int] = {}
    """The digests of the initial weights, in step 1."""
    pending: tuple[PendingSave, ...] = ()
    """The rank's pending saves, when a generation begins."""
