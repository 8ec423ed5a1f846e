"""Synthetic dataset columns for the layer and loss cases."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from tests.numerics.support_matrix.trial import SAMPLES

Shape = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Codes:
    """Integers below `most`."""

    shape: Shape
    most: int
    kind: Any = np.int32


@dataclass(frozen=True, slots=True)
class Positive:
    """Floats between 0.1 and 0.9."""

    shape: Shape


@dataclass(frozen=True, slots=True)
class Signs:
    """-1 and 1."""

    shape: Shape


Column = Shape | Codes | Positive | Signs
"""A bare shape denotes standard normal floats."""


def generate_columns(columns: tuple[Column, ...]) -> tuple[Any, ...]:
    """Generate the columns from a fixed seed."""
    rng = np.random.default_rng(7)
    return tuple(_column(column, rng) for column in columns)


def _column(column: Column, rng: np.random.Generator) -> Any:
    match column:
        case Codes(shape, most, kind):
            return rng.integers(0, most, (SAMPLES, *shape)).astype(kind)
        case Positive(shape):
            return rng.uniform(0.1, 0.9, (SAMPLES, *shape)).astype(np.float32)
        case Signs(shape):
            return (rng.integers(0, 2, (SAMPLES, *shape)) * 2 - 1).astype(np.float32)
        case _:
            return rng.standard_normal((SAMPLES, *column)).astype(np.float32)
