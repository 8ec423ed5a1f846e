"""Checkpoint metadata for weight export: which parameter of the user's network each stored tensor belongs to."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from workers.numerics.slices import SliceInfo


@dataclass(frozen=True, slots=True)
class Origin:
    """The user's parameter that a checkpoint tensor stores, whole or in part. Manifests store these fields."""

    name: str
    cell: Literal["network", "loss", "other"] = "network"
    """A parameter of another model, such as a teacher, is in no export."""
    slice: SliceInfo | None = None
    shape: tuple[int, ...] | None = None
    """The shape in weight files, if they split the first axis into several, as for stacked experts."""
    is_compact: bool = False
    """Whether this is a frozen float32 parameter that is stored in 16 bits, without loss."""


Origins = Mapping[str, Origin]
"""Origins by tensor key."""


@dataclass(frozen=True, slots=True)
class WeightIndex:
    """The cells whose weights a checkpoint holds."""

    networks: tuple[Origins, ...]
    """In order of first use. Only scripts have several."""
    main: int = 0
    """The network that is exported by default."""
    loss: Origins = field(default_factory=dict)
