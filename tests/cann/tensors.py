"""Tensors in emulated device memory, as NumPy sees them."""

import math
from dataclasses import dataclass, field

import numpy as np

DTYPES = {
    0: "float32",
    1: "float16",
    2: "int8",
    3: "int32",
    4: "uint8",
    6: "int16",
    7: "uint16",
    8: "uint32",
    9: "int64",
    10: "uint64",
    11: "float64",
    12: "bool",
    16: "complex64",
    17: "complex128",
    27: "bfloat16",
}
"""By the value of `aclDataType`."""
FORMATS = {0: "NCHW", 1: "NHWC", 2: "ND", 3: "NC1HWC0", 4: "FRACTAL_Z", 29: "FRACTAL_NZ", 30: "NCDHW", 47: "NCL"}
"""By the value of `aclFormat`."""


class KernelError(Exception):
    """A call that CANN documents as invalid, or that the emulator lacks."""


def require(condition, message):
    if not condition:
        raise KernelError(message)


def get_storage_dtype(dtype):
    return np.dtype("uint16" if dtype == "bfloat16" else dtype)


def widen(stored, dtype):
    """Return a contiguous copy of stored elements, with both half-precision types as float32."""
    if dtype == "bfloat16":
        bits = stored.astype(np.uint32, order="C")
        bits <<= np.uint32(16)
        return bits.view(np.float32)
    return stored.astype(np.float32 if dtype == "float16" else dtype, order="C")


def round_to_bfloat16(values):
    """Return the bits of the nearest bfloat16 numbers, with ties to even."""
    single = np.asarray(values, np.float32)
    bits = single.view(np.uint32)
    rounded = np.asarray(bits >> np.uint32(16))
    rounded &= np.uint32(1)
    rounded += np.uint32(0x7FFF)
    rounded += bits
    rounded >>= np.uint32(16)
    rounded[np.isnan(single)] = 0x7FC0
    return rounded


@dataclass(slots=True, eq=False)
class Tensor:
    """An operand. Its description is known when a call is planned, and its storage only while the kernel runs."""

    dtype: str
    format: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    """In elements, like the offset. Empty if the caller gave none."""
    offset: int
    constant: bytes | None
    """The value of a host tensor."""
    stored: np.ndarray = field(init=False, repr=False)
    """A view of the elements. bfloat16 appears as uint16."""

    def __repr__(self):
        return f"{self.dtype}{list(self.shape)}".replace(" ", "")

    @property
    def ndim(self):
        return len(self.shape)

    @property
    def size(self):
        return math.prod(self.shape)

    @property
    def nbytes(self):
        return self.size * get_storage_dtype(self.dtype).itemsize

    @property
    def is_contiguous(self):
        axes = enumerate(zip(self.shape, self.strides, strict=False))
        return all(length == 1 or stride == math.prod(self.shape[axis + 1 :]) for axis, (length, stride) in axes)

    def bind(self, memory, address):
        """Point at the storage for one run."""
        dtype = get_storage_dtype(self.dtype)
        if self.constant is not None:
            self.stored = np.frombuffer(self.constant, dtype, self.size).reshape(self.shape)
            return
        strides = [stride * dtype.itemsize for stride in self.strides] or None
        self.stored = np.ndarray(self.shape, dtype, memory, address + self.offset * dtype.itemsize, strides)

    def read(self):
        """Return a copy of the values. Kernels compute half-precision operands in float32."""
        return widen(self.stored, self.dtype)

    def write(self, values):
        """Round and store values of this tensor's shape, or one value for all elements."""
        self.store(round_to_bfloat16(values) if self.dtype == "bfloat16" else values)

    def store(self, elements):
        """Store elements as another tensor of this type holds them. Kernels that only move data convert nothing."""
        if np.shape(elements) not in ((), self.stored.shape):
            raise KernelError(f"the result has the shape {np.shape(elements)}, but the output is {self}")
        self.stored[...] = elements

    def resize(self, shape):
        """Shrink an output whose shape depends on the data. The caller learns the shape after it waits."""
        require(math.prod(shape) <= self.size, f"the result has the shape {shape}, but the output is {self}")
        self.stored = self.stored.reshape(-1)[: math.prod(shape)].reshape(shape)
