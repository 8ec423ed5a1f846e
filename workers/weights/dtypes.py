"""Streaming conversion of exported tensors between floating-point types."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.interface import Chunk
from workers.numerics.upcasting import HALF_TYPES, upcast
from workers.weights.formats import LazyTensor

ExportDtype = Literal["bf16"]
BFLOAT16_NAN = 0x7FC0


def cast_weights(tensors: Mapping[str, LazyTensor], dtype: ExportDtype | None) -> Mapping[str, LazyTensor]:
    """Return the tensors with the floating-point ones in `dtype`, or unchanged without one."""
    if dtype is None:
        return tensors
    return {
        name: cast_tensor(item, "bfloat16") if "float" in item.spec.dtype else item for name, item in tensors.items()
    }


def cast_tensor(tensor: LazyTensor, dtype: str) -> LazyTensor:
    """Return a floating-point tensor in another floating-point type."""
    if tensor.spec.dtype == dtype:
        return tensor
    return LazyTensor(TensorSpec(dtype, tensor.spec.shape), partial(_cast_chunks, tensor, dtype))


def read_array(tensor: LazyTensor, dtype: str) -> NDArray[Any]:
    """Read a whole floating-point tensor into memory."""
    data = b"".join(map(bytes, tensor.read_chunks()))
    return decode_floats(data, tensor.spec.dtype).reshape(tensor.spec.shape).astype(dtype)


def _cast_chunks(tensor: LazyTensor, dtype: str) -> Iterator[Chunk]:
    for chunk in tensor.read_chunks():
        values = decode_floats(chunk, tensor.spec.dtype)
        cast = round_to_bfloat16(values) if dtype == "bfloat16" else values.astype(dtype, copy=False)
        yield cast.view(np.uint8).data


def decode_floats(chunk: Chunk, dtype: str) -> NDArray[Any]:
    """Return the values in stored bytes. 16-bit ones become float32."""
    return upcast(np.frombuffer(chunk, np.uint16), dtype) if dtype in HALF_TYPES else np.frombuffer(chunk, dtype)


def round_floats(values: NDArray[Any]) -> NDArray[Any]:
    """Return the nearest bfloat16 values, as float32."""
    return upcast(round_to_bfloat16(values), "bfloat16")


def round_to_bfloat16(values: NDArray[Any]) -> NDArray[np.uint16]:
    """Return the bits of the nearest bfloat16 values, with ties to even, as in PyTorch."""
    bits = values.astype(np.float32, copy=False).view(np.uint32)
    rounded = ((bits + (0x7FFF + ((bits >> 16) & 1))) >> 16).astype(np.uint16)
    rounded[np.isnan(values)] = BFLOAT16_NAN  # the carry could turn a NaN into infinity or zero
    return rounded
