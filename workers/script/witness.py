"""The witness of a checkpoint: a summary of the state a few steps later, which a resumed script must reach again.

Equal digests prove the resume. Samples of each array's change tell other rounding from other training.
"""

import functools
import importlib.metadata
import os
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec
import numpy as np
import xxhash

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact, expand
from workers.compute.device.cpu import numeric_cpu
from workers.numerics.state import Array
from workers.script.attempt import Attempt
from workers.snapshot.graph import array_digest

Samples = Mapping[str, Array]
"""A few elements of each numeric array, as float64."""
SAMPLES_PER_ARRAY = 32
MAX_STEPS = 4
TARGET_SECONDS = 2.0
"""The time that the steps between a checkpoint and its witness should take at most."""
ROUNDING_ULPS = 4
"""An element's change may differ by this many units in the last place, however small the change is."""
DIFFERING_SHARE = 0.3
"""The share of the changing elements whose arrays must differ. With Adam, the weights are a third of them.

Single arrays show nothing: Adam scales a gradient that is only rounding error, as that of a bias before a batch
normalization is, up to the learning rate.
"""
TOLERANCE = 0.02
"""The relative difference of a change that another order of additions in a few kernels may explain."""
NONDETERMINISTIC_TOLERANCE = 0.25
"""The same on an accelerator outside deterministic mode, where that order varies in many kernels of 16-bit types."""


class Change(msgspec.Struct, frozen=True, array_like=True):
    """How an array has changed since the checkpoint."""

    size: int
    samples: bytes
    """The differences of the sampled elements, as float64."""
    resolution: float
    """The norm of the differences that the rounding of the elements themselves may cause."""


class Witness(msgspec.Struct, frozen=True):
    """One rank's state after a step."""

    step: int
    digest: str
    changes: dict[str, Change]
    platform: str
    """A digest of the hardware and software that decide how kernels round."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing two witnesses."""

    is_refuted: bool
    doubt: str
    """The compact reason why there is no exact proof, or "". For a refuted resume, it is the reason to rerun."""


def sample_state(arrays: Mapping[str, Array]) -> Samples:
    """Copy a few elements of each array at a checkpoint."""
    return {name: _sample(array) for name, array in arrays.items() if array.size and array.dtype.kind in "biuf"}


def _sample(array: Array) -> Array:
    return np.nan_to_num(array.flat[_choose_positions(array.size)].astype(np.float64), posinf=0, neginf=0)


@functools.cache
def _choose_positions(size: int) -> Array:
    """Multiples of the golden ratio spread over rows and columns, where a fixed stride may stay in one column."""
    if size <= SAMPLES_PER_ARRAY:
        return np.arange(size)
    return (np.arange(SAMPLES_PER_ARRAY) * (5**0.5 - 1) / 2 % 1 * size).astype(np.int64)


def take_witness(step: int, before: Samples, arrays: Mapping[str, Array]) -> Witness:
    """Summarize the arrays after a step. `before`: their samples at the checkpoint."""
    digest = xxhash.xxh3_128()
    for name in sorted(arrays):
        digest.update(name.encode(errors="replace") + array_digest(arrays[name]))
    changes = {}
    for name, after in sample_state(arrays).items():
        if name in before and before[name].shape == after.shape:
            array = arrays[name]
            changes[name] = Change(array.size, (after - before[name]).tobytes(), _find_resolution(array, after))
    return Witness(step, digest.hexdigest(), changes, _describe_platform())


def _find_resolution(array: Array, samples: Array) -> float:
    if array.dtype.kind != "f":
        return 0.0
    limits = np.finfo(array.dtype)
    # Only some of MindSpore's threads flush subnormal numbers to zero.
    return float(np.linalg.norm(ROUNDING_ULPS * float(limits.eps) * np.abs(samples) + float(limits.tiny)))


@functools.cache
def _describe_platform() -> str:
    """CPU kernels divide their work by the number of cores."""
    try:
        version = importlib.metadata.version("mindspore")
    except importlib.metadata.PackageNotFoundError:  # a development build has another name
        version = ""
    return xxhash.xxh3_64_hexdigest(
        repr((numeric_cpu(), os.cpu_count(), len(os.sched_getaffinity(0)), version)).encode()
    )


def count_witness_steps(step_seconds: float) -> int:
    """Return the number of steps from a checkpoint to its witness. `step_seconds` is 0 if it is not known yet."""
    return max(1, min(MAX_STEPS, int(TARGET_SECONDS / step_seconds))) if step_seconds > 0 else 1


def measure_difference(first: Witness, second: Witness) -> float:
    """Return the relative difference that the changes of `DIFFERING_SHARE` of the changing elements reach."""
    differences = []
    for name in first.changes.keys() & second.changes.keys():
        one = first.changes[name]
        other = second.changes[name]
        if one.size != other.size:
            continue
        left = np.frombuffer(one.samples)
        right = np.frombuffer(other.samples)
        if scale := max(np.linalg.norm(left), np.linalg.norm(right)):
            excess = np.linalg.norm(left - right) - max(one.resolution, other.resolution)
            differences.append((max(0.0, float(excess / scale)), one.size))
    remaining = DIFFERING_SHARE * sum(size for _, size in differences)
    for difference, size in sorted(differences, reverse=True):
        remaining -= size
        if remaining <= 0:
            return difference
    return 0.0


def compare_witnesses(recorded: Witness, found: Witness, *, randomness: str, rounding: str) -> Comparison:
    """Compare a resumed script's witness with the recorded one.

    `randomness`: why the steps are not reproducible at all, so that nothing is refuted. `rounding`: why they may differ
    in rounding, so that only a clearly different change refutes the resume. Both are compact reasons, or "".
    """
    if (recorded.step, recorded.digest) == (found.step, found.digest):
        return Comparison(False, "")
    if randomness:
        return Comparison(False, randomness)
    if (
        recorded.platform != found.platform
    ):  # within a few steps, a deep network can amplify the rounding of all kernels
        return Comparison(False, compact("heard_resume_other_platform"))
    tolerance = TOLERANCE if rounding == compact(Code.HEARD_RESUME_ROUNDING) else NONDETERMINISTIC_TOLERANCE
    if rounding and measure_difference(recorded, found) <= tolerance:
        return Comparison(False, rounding)
    return Comparison(True, compact("heard_resume_refuted", recorded.step))


def report_comparison(attempt: Attempt, comparison: Comparison) -> None:
    """Add the event of a resume that continues. Only rank 0 does, so the ranks must have agreed on the comparison."""
    if attempt.rank == 0:
        doubt = comparison.doubt
        text = compact(Code.HEARD_RESUME_UNPROVED, doubt) if doubt else compact(Code.HEARD_RESUME_PROVED, attempt.step)
        attempt.record_text("resume", expand(text))
