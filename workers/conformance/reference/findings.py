"""The result of a comparison, and the tolerances and helpers that all comparisons share."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.numerics.state import Array

Change = Callable[[int, Array], None]
"""Modifies a parameter's values in place. Sample columns have negative indices."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    """Relative errors that need no explanation."""

    loss: float
    tensor: float
    """For a gradient or a buffer's update, by its norm."""
    floor: float
    """For a gradient, relative to the largest one. A gradient that should be zero consists of rounding errors."""
    perturbation: float
    """The relative change of weights and inputs that stands for the job's rounding errors."""


FP32 = Tolerance(3e-4, 1e-2, 1e-6, 2.0**-17)
FP16 = Tolerance(1e-2, 1e-1, 1e-2, 2.0**-10)
BF16 = Tolerance(3e-2, 2e-1, 2e-2, 2.0**-8)
SPREAD_FACTOR = 10
PERTURBATIONS = ((0, 1), (0, -1), (1, 1), (1, -1))
"""Seeds and signs. One of two opposite perturbations crosses any threshold that rounding could cross."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a comparison: a difference that fails the job, or a note on one that does not."""

    difference: Reason | None = None
    note: Reason | None = None


def select_tolerance(work: Work, *, is_half: bool) -> Tolerance:
    """Return the tolerance for a job, whose reference always computes in float32 unless the program casts.

    Accelerators round the inputs of float32 matmuls and convolutions to as few bits as float16 has.
    """
    if work.precision.compute == "bf16":
        return BF16
    is_reduced = "fp16" in (work.precision.compute, work.precision.activations) or work.device != "cpu"
    return FP16 if is_half or is_reduced else FP32


def describe_tensor(what: Reason, job: Array, plain: Array) -> Reason:
    """Describe the difference between two sketches."""
    norms = {"job": norm(job), "plain": norm(plain), "distance": norm(job - plain)}
    return Reason.of("conformance_tensor", what=what, **{name: f"{value:.4g}" for name, value in norms.items()})


def perturb(seed: int, size: float, index: int, array: Array) -> None:
    """Change each element by a relative `size`. Integer values may be labels or masks, and are not rounded."""
    if array.dtype.kind == "f":
        signs = np.random.default_rng([seed, index + (1 << 16)]).integers(0, 2, array.shape, np.int8) * 2 - 1
        array += (array * signs * size * (array != np.rint(array))).astype(array.dtype)


def norm(values: Array) -> float:
    """Return the Euclidean norm."""
    return float(np.linalg.norm(values))
