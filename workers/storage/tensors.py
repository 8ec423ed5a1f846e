"""Safetensors serialization with bfloat16 support. The library's NumPy API can write that dtype but not read it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import safetensors
import safetensors.numpy
from numpy.typing import NDArray

library: Any = safetensors
"""The library has no type annotations."""
Array = NDArray[Any]
HALF = "bfloat16"
"""The name of the type that MindSpore adds to numpy."""


def is_float(array: Array) -> bool:
    """Return whether an array holds floating-point numbers; numpy alone does not know that bfloat16 does."""
    return array.dtype.kind == "f" or array.dtype.name == HALF


def pack(tensors: Mapping[str, Array]) -> bytes:
    """Return arrays as safetensors."""
    return bytes(safetensors.numpy.save(dict(tensors)))


def unpack(data: bytes) -> dict[str, Array]:
    """Return the arrays of safetensors. Raise TypeError for bfloat16 where mindspore is not loaded."""
    return {
        name: np.frombuffer(tensor["data"], _type_of(tensor)).reshape(tensor["shape"])
        for name, tensor in library.deserialize(data)
    }


@dataclass(frozen=True, slots=True)
class RawTensor:
    """A tensor as row-major bytes, so that processes without MindSpore can handle bfloat16."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes


def unpack_raw(data: bytes) -> dict[str, RawTensor]:
    """Return the tensors of a safetensors file without interpreting their values."""
    return {
        name: RawTensor(_type_of(tensor), tuple(tensor["shape"]), tensor["data"])
        for name, tensor in library.deserialize(data)
    }


def pack_raw(tensors: Mapping[str, RawTensor], metadata: Mapping[str, str]) -> bytes:
    """Return tensors as a safetensors file."""
    specs = {
        name: library.TensorSpec(
            dtype=tensor.dtype,
            shape=tensor.shape,
            data_ptr=np.frombuffer(tensor.data, np.uint8).ctypes.data,
            data_len=len(tensor.data),
        )
        for name, tensor in tensors.items()
    }
    return bytes(library.serialize(specs, dict(metadata)))


def concatenate(tensors: Sequence[RawTensor], axis: int) -> RawTensor:
    """Concatenate tensors of one dtype along an axis."""
    first = tensors[0]
    rows = [np.frombuffer(tensor.data, np.uint8).reshape(prod(first.shape[:axis]), -1) for tensor in tensors]
    shape = (*first.shape[:axis], sum(tensor.shape[axis] for tensor in tensors), *first.shape[axis + 1 :])
    return RawTensor(first.dtype, shape, np.concatenate(rows, 1).tobytes())


def _type_of(tensor: Mapping[str, Any]) -> str:
    """Return numpy's name of a type, which the format writes as a letter and a number of bits."""
    name: str = tensor["dtype"]
    return {"BF16": HALF, "BOOL": "bool"}.get(name) or np.dtype(f"{name[0].lower()}{int(name[1:]) // 8}").name
