"""What do ranks tell each other in each step, and when a generation begins?

It must not act.
"""

import msgspec


class ShardRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one shard gave in one step."""

    shard: int
    samples: int
    loss: float
    """The sum of its losses."""
    weight: float
    """What it counts for: gradients are divided by the sum of all shards' weights."""
    ids: bytes
    """The digest of the samples that it was really fed."""
    metrics: dict[str, tuple[float, float]]
    """A sum and its weight, by metric."""


class Header(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a rank tells all members of its generation."""

    step: int
    applied: int
    """Steps that its state has applied; -1 while it holds no state."""
    plan: int
    """The generation of the newest plan it has."""
    save: bool
    """Whether it asks for a checkpoint after this step."""
    state: bytes
    """The digest of its state, when a generation begins."""
    shards: tuple[ShardRecord, ...]
    saved: int = -1
    """The newest step that has a published checkpoint, as far as it knows."""
    is_summed: bool = False
    """Whether it has the sums of the step after `applied`, which it may still apply."""
    is_begun: bool = False
    """Whether it has begun to apply them, so that all must."""
    squares: dict[str, float] = {}
    """The sum of squares of each of its gradients, where ranks that hold others must know it (clipping.py)."""
    squares_of: int = -1
    """The step of these gradients."""
    profile: tuple[int, int] = (0, 0)
    """The newest profile that it knows of, and the step with which that ends."""
    tensor_keys: bytes = b""
    """The tensors that it can checkpoint, when a generation begins (workers/rank/deduplication.py)."""
