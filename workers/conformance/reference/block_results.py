"""The comparison of one block's results with the job's, which must tell rounding from a different computation."""

import time
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from workers.common.messages.reason import Reason
from workers.conformance.recordings import Unchecked
from workers.conformance.reference.findings import FP32, PERTURBATIONS, Tolerance, describe_tensor, norm, perturb
from workers.conformance.reference.passes import Change
from workers.numerics.state import Array

TOLERANCE_SHARE = 1 / 4
"""Of the tolerance for a whole pass, in which the errors of many blocks add up."""
SPREAD_FACTOR = 3
"""A block's results move further under a perturbation than under rounding, which is smaller on average."""
TRIAL_SECONDS = 420
"""No perturbed run is begun that would end after this much CPU time of the process."""
CHUNK_ELEMENTS = 1 << 22
Results = Mapping[Hashable, Array]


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


def compare_results(
    job: Mapping[Hashable, JobResult],
    compute: Callable[[Change | None], Results],
    get_tolerance: Callable[[], Tolerance],
) -> None:
    """Raise Difference if results differ by more than perturbations of the size of rounding errors explain.

    Raises Unchecked if they are not finite, or if there is no time for a perturbed run.
    """
    began = time.process_time()
    plain = compute(None)
    seconds = time.process_time() - began
    tolerance = get_tolerance()  # the run shows whether the program itself computes in 16 bits
    allowed = _compute_allowed_errors(job, plain, tolerance)
    errors = {key: norm(job[key].values - plain[key]) for key in allowed}
    suspects = [key for key in allowed if not errors[key] <= allowed[key]]
    for number, (seed, sign) in enumerate(PERTURBATIONS):
        has_time = time.process_time() + seconds < TRIAL_SECONDS
        if suspects and not has_time and number == 0:
            raise Unchecked(Reason.of("conformance_limits"))
        if not (suspects and has_time):
            break
        trial = compute(partial(_perturb_in_chunks, seed, sign * tolerance.perturbation))
        spread = {key: np.nan_to_num(norm(trial[key] - plain[key]), nan=np.inf) for key in suspects}
        suspects = [key for key in suspects if not errors[key] <= allowed[key] + SPREAD_FACTOR * spread[key]]
    if suspects:
        raise Difference(describe_tensor(job[suspects[0]].what, job[suspects[0]].values, plain[suspects[0]]))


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
