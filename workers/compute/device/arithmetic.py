"""Self-test of the device's additions and bfloat16 rounding against NumPy's.

Which additions of a summation tree run on a device, and which on the host, depends on the number of ranks. The device
therefore adds only if it reproduces the host's bits, including subnormals, ties, signed zeros and overflow.

If the device flushes subnormals, the host is set to flush them too. Rounding small gradients away would also avoid
subnormals, but would change existing hashes.
"""

import logging
from collections.abc import Callable
from functools import cache
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import ops

from workers.common.wire.findings import Finding
from workers.compute.device.arrays import DeviceArray, to_host, upload
from workers.compute.device.faults import raise_if_fault
from workers.compute.internals.thread_pools import flush_subnormals
from workers.numerics.rounding import rounded
from workers.numerics.state import Array

log = logging.getLogger(__name__)
MANTISSA_BITS = {"float16": 10, "bfloat16": 7, "float32": 23, "float64": 52}
RANDOM_PAIRS = 4099
FLOAT32 = np.dtype(np.float32)
_cast = ops.Cast()


def round_on_device(value: DeviceArray) -> DeviceArray:
    """Round float32 values to bfloat16 precision."""
    return DeviceArray(_cast(_cast(value.tensor, ms.bfloat16), ms.float32))


@cache
def adds_like_host(dtype: np.dtype[Any]) -> bool:
    """Return whether the device's sums of this type are bitwise identical to NumPy's."""
    if dtype.name not in MANTISSA_BITS:
        return dtype.kind in "iu"
    left, right = list_operands(dtype)
    with np.errstate(all="ignore"):
        return _reproduces(lambda: upload(left) + upload(right), left + right)


@cache
def rounds_like_host() -> bool:
    """Return whether `round_on_device` is bitwise identical to numerics/rounding.py."""
    values = list_operands(FLOAT32)[0]
    ties = (values.view(np.uint32) & np.uint32(0xFFFF0000) | np.uint32(0x8000)).view(np.float32)
    values = np.concatenate([values, ties])
    return _reproduces(lambda: round_on_device(upload(values)), rounded(values))


def match_host_to_device() -> None:
    """If the device flushes subnormals, make this thread and those that it starts later flush them too."""
    if adds_like_host(FLOAT32):
        return
    undo = flush_subnormals()
    adds_like_host.cache_clear()
    if not adds_like_host(FLOAT32):  # the difference has another cause
        undo()


def check_accumulation() -> Finding:
    """Return where gradients are accumulated on this device, for `muster doctor`."""
    if not adds_like_host(FLOAT32):
        return "accumulation", None, "float32 sums differ from the host's, so each micro-batch is added on the host"
    if not rounds_like_host():
        return "accumulation", True, "float32 sums match the host's; bf16 gradients are added on the host"
    return "accumulation", True, "float32 sums and bfloat16 rounding match the host's, including subnormals"


def list_operands(dtype: np.dtype[Any]) -> tuple[Array, Array]:
    """Return all pairs of a floating-point type's edge cases, and random pairs of similar magnitude."""
    mantissa = MANTISSA_BITS[dtype.name]
    unsigned = np.dtype(f"u{dtype.itemsize}")
    sign = 1 << (8 * dtype.itemsize - 1)
    normal = 1 << mantissa
    infinity = sign - normal
    one = sign // 2 - normal
    half_ulp = one - (mantissa + 1) * normal
    edges = [0, 1, normal - 1, normal, normal + 1, 3 * normal // 2, half_ulp, one, one + 1]
    edges += [infinity - 1, infinity, sign - 1]
    signed = np.array([*edges, *(edge | sign for edge in edges)], unsigned)
    random_bytes = np.random.RandomState(0).bytes(2 * RANDOM_PAIRS * dtype.itemsize)
    bits, flips = np.frombuffer(random_bytes, unsigned).reshape(2, -1)
    # A similar magnitude: only the sign, the mantissa and the lowest three bits of the exponent may differ.
    near = bits ^ (flips & unsigned.type(sign | (8 * normal - 1)))
    left = np.concatenate([signed.repeat(len(signed)), bits])
    right = np.concatenate([np.tile(signed, len(signed)), near])
    return left.view(dtype), right.view(dtype)


def _reproduces(compute: Callable[[], DeviceArray], expected: Array) -> bool:
    """Compare bits. The payload of a NaN is ignored, because no NaN reaches the weights of a valid run."""
    try:
        found = to_host(compute())
    except (RuntimeError, TypeError) as error:
        raise_if_fault(error)
        log.info("the device lacks an operator for %s, so the host does this work", expected.dtype, exc_info=True)
        return False
    unsigned = f"u{expected.itemsize}"
    are_nan = np.isnan(found.astype(np.float64)) & np.isnan(expected.astype(np.float64))
    return bool(((found.view(unsigned) == expected.view(unsigned)) | are_nan).all())
