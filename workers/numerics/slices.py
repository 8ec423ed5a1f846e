"""Metadata of parameters that `ctx.slice` splits for tensor parallelism."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SliceInfo:
    """The position of a slice in the user's parameter."""

    name: str
    """The name of the user's parameter."""
    shape: tuple[int, ...]
    """The shape of the user's parameter."""
    axis: int
    offset: int
    """The index along `axis` at which the slice starts."""
