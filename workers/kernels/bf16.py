"""The choice between the two forms of the bf16 product, whose results must be equal."""

import ctypes
import logging

import numpy as np

from .arrays import Array
from .bindings import Arithmetic, Kernels

PROBE_EXPONENTS = (0, 1), (-12, 12), (-58, -53), (-140, -120), (61, 65)
"""Ranges of binary exponents: for ties, for terms of unequal size, near zero, for subnormals, and near overflow."""
log = logging.getLogger(__name__)


def select_arithmetic(library: ctypes.CDLL) -> Arithmetic:
    """Prefer AVX512-BF16 if CPUID reports it, and if this CPU's instructions give the bits of the portable form."""
    if library.count_terms_per_instruction() == 1:
        return Arithmetic.ROUNDED
    if run_probe(Kernels(library, 1, Arithmetic.PAIRED)) == run_probe(Kernels(library, 1, Arithmetic.ROUNDED)):
        return Arithmetic.PAIRED
    log.warning("this CPU's AVX512-BF16 instructions round differently from the portable form, so they are not used")
    return Arithmetic.ROUNDED


def run_probe(kernels: Kernels) -> list[bytes]:
    """Return products that depend on the order of a pair's terms, on each rounding, and on the special values."""
    rng = np.random.default_rng(0)
    products = []
    for exponents in PROBE_EXPONENTS:
        for depth in 2, 7, 64:
            left = _draw(rng, (64, depth), exponents)
            left[:3, 0] = np.inf, -np.inf, np.nan
            kernels.matmul(left, _draw(rng, (depth, 64), exponents), product := np.empty((64, 64), np.float32))
            products.append(product.tobytes())
    return products


def _draw(rng: np.random.Generator, shape: tuple[int, int], exponents: tuple[int, int]) -> Array:
    """The values have two more bits than bfloat16, so that many lie midway between two of its numbers."""
    return np.ldexp(rng.integers(-1023, 1024, shape) / 512, rng.integers(*exponents, shape)).astype(np.float32)
