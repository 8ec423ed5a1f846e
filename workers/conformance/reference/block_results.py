"""The comparison of one block's results with the job's, which must tell rounding from a different computation.

Discrete choices make a block's results jump, and these jumps are measured with larger perturbations. With few tokens,
one other choice of an expert can change that expert's gradient by several times the tolerance, and a perturbation of
the size of rounding may not repeat that choice. One of eight times the size almost always does. Smooth changes cancel
in the sum of two opposite perturbations, so they excuse nothing. A difference that jumps explain may still be a fault,
so the block does not count as compared.
"""

import time
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

import numpy as np

from workers.common.messages.reason import Reason
from workers.conformance.process import MAX_CPU_SECONDS
from workers.conformance.recordings import Unchecked
from workers.conformance.reference.findings import (
    FP32,
    Change,
    Tolerance,
    describe_tensor,
    norm,
    perturb,
)
from workers.numerics.state import Array

TOLERANCE_SHARE = 1 / 4
"""Of the tolerance for a whole pass, in which the errors of many blocks add up."""
SPREAD_FACTOR = 3
"""A block's results move further under a perturbation than under rounding, which is smaller on average."""
TRIAL_SECONDS = MAX_CPU_SECONDS - 60
"""No perturbed run is begun that would end after this much CPU time of the process."""
JUMP_SCALE = 8
"""Rounding may cross a threshold, as in a token's choice of experts. Only a larger perturbation surely crosses it."""
JUMP_SEEDS = 1, 2
JUMP_FACTOR = 1.25
"""Covers the error of a sketch's norm."""
CHUNK_ELEMENTS = 1 << 22
Results = Mapping[Hashable, Array]
Excess = Mapping[Hashable, float]
"""By how much the error of each suspect result exceeds the tolerance."""


@dataclass(frozen=True, slots=True)
class JobResult:
    """One of the job's results, or its sketch."""

    what: Reason
    values: Array
    passed_on: Array | float = 0.0
    """The term that a residual connection would add. It must not hide an error in the block's own term."""
    is_gradient: bool = False
    is_weight: bool = False


class Difference(BaseException):
    """Leaves the user's `construct` with a difference. User code that catches Exception lets it pass."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class PerturbedRuns:
    """Repeats a computation that gave the results `plain` in `seconds` of CPU time."""

    compute: Callable[[Change | None], Results]
    plain: Results
    seconds: float
    perturbation: float

    def has_time(self, count: int) -> bool:
        """Return whether this many runs would end before TRIAL_SECONDS."""
        return time.process_time() + count * self.seconds < TRIAL_SECONDS

    def measure_shifts(self, seed: int, scale: float) -> Results:
        """Return how a multiple of the perturbation moves each result."""
        results = self.compute(partial(_perturb_in_chunks, seed, scale * self.perturbation))
        return {key: values - self.plain[key] for key, values in results.items()}

    def measure_jumps(self, seed: int) -> Results:
        """Return the sum of the shifts under two large, opposite perturbations. Smooth changes cancel in it."""
        ahead, behind = (self.measure_shifts(seed, sign * JUMP_SCALE) for sign in (1, -1))
        return {key: values + behind[key] for key, values in ahead.items()}


def compare_results(
    job: Mapping[Hashable, JobResult],
    compute: Callable[[Change | None], Results],
    get_tolerance: Callable[[], Tolerance],
) -> None:
    """Raise Difference if results differ by more than perturbations of the size of rounding errors explain.

    Raises Unchecked if they are not finite, if a jump may explain the difference, or if no time is left to test that.
    """
    began = time.process_time()
    plain = compute(None)
    seconds = time.process_time() - began
    tolerance = get_tolerance()  # the run shows whether the program itself computes in 16 bits
    allowed = _compute_allowed_errors(job, plain, tolerance)
    errors = {key: norm(job[key].values - plain[key]) for key in allowed}
    excess: Excess = {key: errors[key] - limit for key, limit in allowed.items() if not errors[key] <= limit}
    runs = PerturbedRuns(compute, plain, seconds, tolerance.perturbation)
    for sign in (1, -1):
        if excess and runs.has_time(1):
            excess = _keep_unexplained(excess, runs.measure_shifts(0, sign), SPREAD_FACTOR)
    if excess:
        _raise_difference(excess, runs, lambda key: describe_tensor(job[key].what, job[key].values, plain[key]))


def _raise_difference(excess: Excess, runs: PerturbedRuns, describe: Callable[[Hashable], Reason]) -> NoReturn:
    """Raise Difference, or Unchecked if jumps may explain all of the `excess`."""
    first = describe(next(iter(excess)))
    if not runs.has_time(2):
        raise Unchecked(Reason.of("conformance_block_unresolved", difference=first))
    for seed in JUMP_SEEDS:
        excess = _keep_unexplained(excess, runs.measure_jumps(seed), JUMP_FACTOR)
        if not excess:
            raise Unchecked(Reason.of("conformance_block_jump", difference=first))
        if not runs.has_time(2):
            break
    raise Difference(describe(next(iter(excess))))


def _keep_unexplained(excess: Excess, shifts: Results, factor: float) -> Excess:
    """Return the results whose excess is more than `factor` times their shift."""
    limits = {key: factor * np.nan_to_num(norm(shifts[key]), nan=np.inf) for key in excess}
    return {key: error for key, error in excess.items() if not error <= limits[key]}


def _compute_allowed_errors(
    job: Mapping[Hashable, JobResult], plain: Results, tolerance: Tolerance
) -> dict[Hashable, float]:
    largest = max((norm(plain[key]) for key, item in job.items() if item.is_weight), default=0.0)
    allowed = {}
    for key, item in job.items():
        is_finite_in_job = np.isfinite(item.values).all()
        is_finite = np.isfinite(plain[key]).all()
        if not (is_finite_in_job or is_finite or item.is_gradient):  # a mask may hold infinities
            continue
        if not is_finite_in_job and tolerance is not FP32:
            raise Unchecked(Reason.of("conformance_evaluation_overflow"))
        if not is_finite:
            raise Unchecked(Reason.of("conformance_block_not_finite"))
        size = norm(plain[key])
        own_size = min(size, norm(plain[key] - item.passed_on))
        floor = tolerance.perturbation * size + item.is_weight * tolerance.floor * largest
        allowed[key] = TOLERANCE_SHARE * tolerance.tensor * own_size + floor
    return allowed


def _perturb_in_chunks(seed: int, size: float, index: int, array: Array) -> None:
    """See `perturb`, whose temporaries are several times the size of its array."""
    for chunk in np.array_split(array.reshape(-1), array.size // CHUNK_ELEMENTS + 1):
        perturb(seed, size, index, chunk)
