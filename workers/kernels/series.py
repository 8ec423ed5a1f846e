"""Elementary functions that are bitwise identical on every CPU, unlike those of NumPy and the C library."""

import math
from decimal import Context

import numpy as np

from .arrays import Array

TAYLOR_DEGREE = 30
"""Enough for float64 within ±π."""
ATANH_DEGREE = 19
"""Enough for float64 logarithms between sqrt(1/2) and sqrt(2)."""
LOG_2 = 0.6931471805599453
DECIMALS = Context(prec=34)


def compute_cos_sin(angles: Array) -> tuple[Array, Array]:
    """Return the cosines and sines of float64 angles."""
    turns = angles / math.tau
    x = (turns - np.rint(turns)) * math.tau
    squares = x * x
    cos = np.ones_like(x)
    sin = np.ones_like(x)
    for n in range(TAYLOR_DEGREE, 0, -2):
        cos = 1 - cos * squares / (n * (n - 1))
        sin = 1 - sin * squares / (n * (n + 1))
    return cos, sin * x


def compute_cos(angle: float) -> float:
    """Return the cosine of an angle within ±π."""
    cos = 1.0
    for n in range(TAYLOR_DEGREE, 0, -2):
        cos = 1 - cos * angle * angle / (n * (n - 1))
    return max(cos, -1.0)


def compute_log(values: Array) -> Array:
    """Return the float64 logarithms of finite numbers that are not negative, as n log(2) + 2 atanh(z)."""
    fractions, exponents = np.frexp(values.astype(np.float64))
    is_low = fractions < math.sqrt(0.5)
    fractions *= 1 + is_low
    z = (fractions - 1) / (fractions + 1)
    squares = z * z
    series = np.zeros_like(z)
    for n in range(ATANH_DEGREE, 0, -2):
        series *= squares
        series += 2 / n
    return np.where(values == 0, -np.inf, z * series + (exponents - is_low) * LOG_2)


def compute_power(base: float, exponent: int) -> float:
    """Return base ** exponent, for a positive exponent."""
    return float(DECIMALS.power(DECIMALS.create_decimal(base), exponent))
