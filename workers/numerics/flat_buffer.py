"""Memory layout of the flat array that packs all gradients and buffers (batch norm statistics) for the all-reduce.

Every tensor is 64-byte aligned, so kernels see the same alignment on every rank.
"""

import ctypes
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal

import numpy as np
from numpy.typing import DTypeLike, NDArray

from workers.numerics.rounding import round_to_bf16

Floats = NDArray[np.float32]
Bytes = NDArray[np.uint8]
Kind = Literal["rounded", "gradient", "mean", "sum", "max"]
"""The reduction of a tensor.

"gradient" is divided by the total loss weight and "mean" by the sample count. "rounded" is a gradient whose partial
sums are rounded to bfloat16 (rounding.py).
"""

KINDS: tuple[Kind, ...] = ("rounded", "gradient", "mean", "sum", "max")
GRADIENTS: tuple[Kind, ...] = ("rounded", "gradient")
LINE = 16
"""Floats on one 64-byte line."""


@dataclass(frozen=True, slots=True)
class Slot:
    """One tensor's entry in the flat buffer."""

    name: str
    kind: Kind
    shape: tuple[int, ...]
    begin: int
    end: int

    def cut(self, flat: Floats) -> Floats:
        """Return this tensor's slice of `flat`."""
        return flat[self.begin : self.end]

    def view(self, flat: Floats) -> Floats:
        """Return this tensor's slice of `flat`, reshaped."""
        return self.cut(flat).reshape(self.shape)


@dataclass(frozen=True, slots=True)
class Section:
    """A range of the flat buffer with one kind of reduction."""

    kind: Kind
    begin: int
    end: int


def aligned_bytes(size: int, make: Callable[..., Bytes] = np.empty) -> Bytes:
    """Allocate `size` bytes with 64-byte alignment, using np.empty or np.zeros."""
    raw = make(size + 64, dtype=np.uint8)
    skip = -ctypes.addressof(ctypes.c_char.from_buffer(raw.data)) % 64  # the distance to the next multiple of 64
    return raw[skip : skip + size]


def aligned_empty(shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
    """Allocate an uninitialized array with MindSpore's alignment, on which a kernel's rounding can depend."""
    return aligned_bytes(math.prod(shape) * np.dtype(dtype).itemsize).view(dtype).reshape(shape)


def aligned_zeros(size: int) -> Floats:
    """Allocate a zeroed, 64-byte-aligned vector of `size` floats in private memory."""
    return aligned_bytes(size * 4, np.zeros).view(np.float32)


@dataclass(frozen=True, slots=True)
class FlatLayout:
    """The flat vector: the slots of all values, ordered by kind."""

    slots: tuple[Slot, ...]
    sections: tuple[Section, ...]
    size: int

    @property
    def gradients(self) -> tuple[Slot, ...]:
        """The slots of gradients, in order."""
        return tuple(slot for slot in self.slots if slot.kind in GRADIENTS)

    @property
    def buffers(self) -> tuple[Slot, ...]:
        """The slots of module buffers, in order."""
        return tuple(slot for slot in self.slots if slot.kind not in GRADIENTS)

    def empty(self, zeros: Callable[[int], Floats] = aligned_zeros) -> Floats:
        """Allocate a zeroed, 64-byte-aligned flat buffer."""
        return zeros(self.size)


def merge(kind: Kind, left: Floats, right: NDArray[Any]) -> None:
    """Add a value to `left` in place, in float32. A wider value is rounded first, as it would be for a peer."""
    merged(kind, left, right, left)


def merged(kind: Kind, left: Floats, right: NDArray[Any], into: Floats | None) -> Floats:
    """Return the sum of two values, which is written `into` an array, or into a new one."""
    add = np.maximum if kind == "max" else np.add
    total: Floats = add(left, right, out=into, dtype=np.float32, casting="same_kind")
    if kind == "rounded":
        round_to_bf16(total)
    return total


def average(kind: Kind, total: Floats, weight: float, samples: float, into: Floats) -> None:
    """Normalize the sum over all micro-batches according to its kind, and write it to `into`."""
    match kind:
        case "rounded" | "gradient":
            np.divide(total, np.float32(weight), out=into)
        case "mean":
            np.divide(total, np.float32(samples), out=into)
        case _ if total is not into:
            np.copyto(into, total)
    if kind == "rounded":
        round_to_bf16(into)


def lay_out(values: Sequence[tuple[str, Kind, tuple[int, ...]]]) -> FlatLayout:
    """Build the layout for (name, kind, shape) entries, grouped by kind and otherwise in the given order."""
    slots: list[Slot] = []
    sections: list[Section] = []
    offset = 0
    for kind in KINDS:
        begin = offset
        for name, value_kind, shape in values:
            if value_kind == kind:
                size = int(np.prod(shape, dtype=np.int64))
                slots.append(Slot(name, kind, shape, offset, offset + size))
                offset += math.ceil(size / LINE) * LINE
        if offset > begin:
            sections.append(Section(kind, begin, offset))
    return FlatLayout(tuple(slots), tuple(sections), offset)


def slices(size: int, ranks: int) -> tuple[tuple[int, int], ...]:
    """Split [0, size) into one 64-byte-aligned range per rank."""
    lines = math.ceil(size / LINE)
    borders = [min(size, (lines * rank // ranks) * LINE) for rank in range(ranks)] + [size]
    return tuple(pairwise(borders))
