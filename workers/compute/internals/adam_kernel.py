"""A cache-blocked, in-place AdamW update of NumPy arrays on the SIMD routine behind `ops.Adam`.

Calling the routine directly avoids the dispatch cost of PyNative operators, and lets weight decay share one pass over
memory with the update. It runs on the calling thread, so results do not depend on the core count.
"""

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import mindspore as ms
import numpy as np

from workers.compute.internals.guards import ADAM_KERNEL
from workers.numerics.flat_buffer import Floats

CHUNK = 1 << 18
"""Elements per call. A multiple of the SIMD width, because the routine rounds the remainder differently."""


@dataclass(frozen=True, slots=True)
class Coefficients:
    """The scalars of one update. `step_size` and `eps` include the bias correction."""

    step_size: float
    beta1: float
    beta2: float
    eps: float
    decay_factor: float


@cache
def load_kernel() -> Callable[..., int] | None:
    """Return the routine, or None unless its signature is known for this build, and it computes a known update."""
    if not ADAM_KERNEL.is_met():
        return None
    try:
        kernel = ctypes.CDLL(str(Path(ms.__file__).parent / "lib" / "libnnacl.so")).AdamFp32
    except (AttributeError, OSError):
        return None
    pointer = ctypes.c_void_p
    size = ctypes.c_size_t
    kernel.argtypes = [*[pointer] * 3, *[ctypes.c_float] * 4, pointer, size, size, ctypes.c_bool]
    return kernel if _probe_kernel(kernel) else None


def update_in_place(weight: Floats, mean: Floats, square: Floats, gradient: Floats, step: Coefficients) -> None:
    """Update a weight and its two moments. All arrays are contiguous float32 arrays of one shape."""
    kernel = load_kernel()
    assert kernel is not None
    _run_kernel(kernel, (weight, mean, square, gradient), step)


def _run_kernel(kernel: Callable[..., int], arrays: Sequence[Floats], step: Coefficients) -> None:
    weight, _, _, gradient = arrays
    if not all(item.dtype == np.float32 and item.shape == weight.shape and item.flags.c_contiguous for item in arrays):
        raise ValueError(f"AdamW needs a float32{weight.shape} gradient, got {gradient.dtype}{gradient.shape}")
    *state, source = (item.ctypes.data for item in arrays)
    arguments = (*state, step.step_size, step.beta1, step.beta2, step.eps, source)
    flat = weight.reshape(-1)
    factor = np.float32(step.decay_factor)
    for begin in range(0, flat.size, CHUNK):
        chunk = flat[begin : begin + CHUNK]
        if step.decay_factor != 1:
            chunk *= factor
        kernel(*arguments, begin, begin + chunk.size, False)


def _probe_kernel(kernel: Callable[..., int]) -> bool:
    arrays = [np.full(64, value, np.float32) for value in (3, 0, 0, 4)]
    _run_kernel(kernel, arrays, Coefficients(0.5, 0.25, 0.75, 1.0, 1.0))
    return np.allclose(arrays, [[2.5], [3.0], [4.0], [4.0]])
