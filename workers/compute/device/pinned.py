"""Staging buffers in pinned host memory, through which small copies to and from an NPU do not block the host.

CANN returns from an asynchronous copy of any other host memory only when the stream has completed it.
"""

import logging
import math
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import mint

from workers.compute.device.faults import is_hardware_fault
from workers.compute.device.interface import get_target
from workers.numerics.state import Array

log = logging.getLogger(__name__)

BUFFER_BYTES = 128 << 20
"""MindSpore pins 1 GiB for its first allocation, which holds all buffers."""
MAX_PINNED_BYTES = 16 << 20
"""A larger copy takes long enough that one more wait does not matter, and is not staged."""
ALIGNMENT = 64


class PinnedBuffer:
    """Hands out consecutive parts of one allocation."""

    def __init__(self) -> None:
        self._tensor = mint.empty((BUFFER_BYTES,), dtype=ms.uint8, device="CPU", pin_memory=True)
        self._bytes: Array = self._tensor.asnumpy()
        self._used = 0

    def has_space(self, size: int) -> bool:
        """Return whether `take` can return `size` more bytes."""
        return self._used + size <= self._bytes.size

    def take(self, shape: tuple[int, ...], dtype: Any) -> Array:
        """Return an array that is valid until `clear`."""
        array: Array = np.ndarray(shape, dtype, self._bytes, self._used)
        self._used += math.ceil(array.nbytes / ALIGNMENT) * ALIGNMENT
        return array

    def clear(self) -> None:
        """Reuse the memory. All copies from and to it must have ended."""
        self._used = 0


def create_pinned_buffer() -> PinnedBuffer | None:
    """Return a buffer, or None on other devices and if the memory cannot be pinned."""
    if get_target() != "Ascend":
        return None
    try:
        return PinnedBuffer()
    except (RuntimeError, TypeError) as error:
        if is_hardware_fault(error):
            raise
        log.warning("cannot pin host memory, so each copy will wait for the device", exc_info=True)
        return None
