"""The tensors that are saved, and their serialization. The safetensors library cannot read bfloat16 into NumPy."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any, TypeAlias

import numpy as np
import safetensors
import safetensors.numpy
import xxhash
from numpy.typing import NDArray

from workers.common.storage.checkpoints.index import DTYPE_NAMES

library: Any = safetensors
"""The library has no type annotations."""
Array = NDArray[Any]
HALF = "bfloat16"
"""The name of the type that MindSpore adds to numpy."""
HALF_EXPONENT = 0x7F80


@dataclass(frozen=True, slots=True)
class DeviceTensor:
    """A tensor in device memory, with an array's description. Only the training thread may call its functions."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    download: Callable[[], Array]
    """Returns a new contiguous array."""
    get_address: Callable[[], int]
    read_checksum: Callable[[], str] | None = None
    """Only for a tensor that never changes: returns `compute_checksum` of it, with at most one download per process."""

    @property
    def nbytes(self) -> int:
        """The size in bytes."""
        return prod(self.shape) * self.dtype.itemsize

    def flatten(self) -> Array:
        """Return a one-dimensional copy, as an array does."""
        return self.download().reshape(-1)


Readable: TypeAlias = Array | DeviceTensor


def read_array(tensor: Readable) -> Array:
    """Return a tensor's values for reading. They are downloaded if necessary."""
    return tensor.download() if isinstance(tensor, DeviceTensor) else tensor


def compute_checksum(array: Array) -> str:
    """Return the checksum that a manifest has for a tensor."""
    return xxhash.xxh3_128_hexdigest(array.ravel().view(np.uint8).data)


def is_float(array: Array) -> bool:
    """Return whether an array holds floating-point numbers; numpy alone does not know that bfloat16 does."""
    return array.dtype.kind == "f" or array.dtype.name == HALF


def is_finite(array: Array) -> bool:
    """Return whether all floating-point values are finite. MindSpore's own test for bfloat16 is not vectorized."""
    if array.dtype.name == HALF:
        return bool((array.view(np.uint16) & HALF_EXPONENT).max(initial=0) < HALF_EXPONENT)
    return bool(np.isfinite(array).all())


def pack(tensors: Mapping[str, Array]) -> bytes:
    """Return arrays as safetensors."""
    return bytes(safetensors.numpy.save(dict(tensors)))


def unpack(data: bytes) -> dict[str, Array]:
    """Return the arrays of safetensors. Raise TypeError for bfloat16 where mindspore is not loaded."""
    return {
        name: np.frombuffer(tensor["data"], DTYPE_NAMES[tensor["dtype"]]).reshape(tensor["shape"])
        for name, tensor in library.deserialize(data)
    }
