"""Counter-based dropout and random numbers, replacing MindSpore kernels whose RNG state cannot be reset.

Each value is a hash of (key, element index). The key is set from (seed, step, micro-batch, layer) before each
micro-batch and advances with each call, so no RNG state needs to be checkpointed.

Feeding NumPy masks instead would add copies and change the network's inputs.
"""

import hashlib
import math
from collections.abc import Sequence

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, mint, nn, ops

from workers.compute.device.interface import get_target

GOLDEN = np.int32(0x9E3779B9 - (1 << 32))
MIX_1 = np.int32(0x85EBCA6B - (1 << 32))
MIX_2 = np.int32(0xC2B2AE35 - (1 << 32))
KEY_PREFIX = "dropout_key_"


class Hashing(nn.Cell):  # type: ignore[misc]
    """Generates 32-bit words by applying the MurmurHash3 finalizer to the key and each element's index."""

    def __init__(self, layer: int | str) -> None:
        super().__init__()
        self.layer = layer
        """The id from which keys are derived: an index in the network, or a position in a ctx.Sum partition."""
        self.key = Parameter(Tensor(np.zeros(1, np.int32)), name=f"{KEY_PREFIX}{layer}", requires_grad=False)
        self.golden = Tensor(np.array([GOLDEN]))
        self.mix_1 = Tensor(np.array([MIX_1]))
        self.mix_2 = Tensor(np.array([MIX_2]))
        # int32 shifts are arithmetic. The masks turn them into the logical shifts that the hash needs.
        self.s16 = Tensor(np.array([16], np.int32))
        self.low16 = Tensor(np.array([0xFFFF], np.int32))
        self.s13 = Tensor(np.array([13], np.int32))
        self.low19 = Tensor(np.array([0x7FFFF], np.int32))
        self.s8 = Tensor(np.array([8], np.int32))
        self.low24 = Tensor(np.array([0xFFFFFF], np.int32))
        # Use primitives: MindSpore reparses functions such as ops.arange for every graph, which takes seconds.
        self.count = ops.Range()
        self.cast = ops.Cast()
        self.mul = ops.Mul()
        self.add = ops.Add()
        self.shift = ops.RightShift()
        self.both = ops.BitwiseAnd()
        self.differ = ops.BitwiseXor()
        self.reshape = ops.Reshape()
        # Exclude the random values from activation recomputation, because the key has advanced by then.
        self.reaches = ops.GreaterEqual().recompute(False)
        self.take = ops.BitwiseAnd().recompute(False)
        if get_target() == "Ascend":
            self._use_precompiled_kernels()

    def _use_precompiled_kernels(self) -> None:
        """Compute the same words without the operators that CANN compiles for each shape, or that upload a number."""
        self.count = mint.arange
        self.shift = _shift_by_division
        self.s16 = 16
        self.s13 = 13
        self.s8 = 8
        self.both = ops.auto_generate.BitwiseAndTensor()
        self.differ = ops.auto_generate.BitwiseXorTensor()
        self.reaches = ops.auto_generate.GreaterEqualScalar().recompute(False)
        self.take = ops.auto_generate.BitwiseAndTensor().recompute(False)

    def words(self, shape: tuple[int, ...]) -> Tensor:
        """Return a random word for each element of `shape`, flat, and change the key for the next call."""
        size = 1
        for length in shape:
            size = size * length
        h = self.add(self.mul(self.cast(self.count(0, size, 1), ms.int32), self.golden), self.key)
        h = self.mul(self.differ(h, self.both(self.shift(h, self.s16), self.low16)), self.mix_1)
        h = self.mul(self.differ(h, self.both(self.shift(h, self.s13), self.low19)), self.mix_2)
        h = self.differ(h, self.both(self.shift(h, self.s16), self.low16))
        self.key = self.add(self.mul(self.key, self.mix_1), self.golden)
        return h


def _shift_by_division(words: Tensor, bits: int) -> Tensor:
    """Shift right by at least 8 bits. The dividend is a multiple, so the result is exact even by way of float32."""
    return mint.div(mint.bitwise_and(words, -(2**bits)), 2**bits, rounding_mode="floor")


def floor(p: float) -> int:
    """Return the smallest word that keeps an element at drop probability `p`."""
    return -(1 << 31) + int(p * (1 << 32))


class HashDropout(Hashing):
    """Replaces nn.Dropout: zeroes elements with probability `p` and scales the rest by 1 / (1 - p)."""

    def __init__(self, p: float, layer: int | str) -> None:
        super().__init__(layer)
        self.p = p
        self.scale = 1.0 / (1.0 - p) if p < 1.0 else 0.0
        smallest = np.array([floor(p)], dtype=np.int64).astype(np.int32)
        self.floor = smallest.item() if get_target() == "Ascend" else Tensor(smallest)

    def construct(self, x: Tensor) -> Tensor:
        """Drop out in training; outside of it return `x`."""
        if not self.training or self.p == 0.0:
            return x
        kept = self.reshape(self.cast(self.reaches(self.words(x.shape), self.floor), x.dtype), x.shape)
        return x * kept * self.scale


class HashDropoutOf(Hashing):
    """Replaces functional and channel-wise dropout, with the probability passed to each call."""

    def construct(self, x: Tensor, p: float, axes: int) -> tuple[Tensor, Tensor]:
        """Return the output and the mask. The mask varies over the first `axes` axes, or over all if `axes` is 0."""
        if p <= 0.0:
            return x, ops.ones_like(x)
        if p >= 1.0:
            return ops.zeros_like(x), ops.zeros_like(x)
        shape = x.shape if axes == 0 else x.shape[:axes]
        kept = self.cast(self.reaches(self.words(shape), floor(p)), x.dtype)
        kept = self.reshape(kept, shape + (1,) * (x.ndim - len(shape)))
        return x * kept * (1.0 / (1.0 - p)), kept


class HashUniform(Hashing):
    """Samples uniformly from [0, 1)."""

    def construct(self, shape: tuple[int, ...]) -> Tensor:
        """Return a tensor of this shape."""
        words = self.take(self.shift(self.words(shape), self.s8), self.low24)
        return self.reshape(self.mul(self.cast(words, ms.float32), 2.0**-24), shape)


class HashNormal(HashUniform):
    """Draws from the standard normal distribution, by the Box-Muller transform."""

    def construct(self, shape: tuple[int, ...]) -> Tensor:
        """Return a tensor of this shape."""
        length = ops.sqrt(-2.0 * ops.log(1.0 - super().construct(shape)))
        return length * ops.cos(2.0 * math.pi * super().construct(shape))


def keys(seed: int, step: int, micro_batch: int, layers: Sequence[Hashing]) -> list[np.int32]:
    """Return one 32-bit key per layer for (seed, step, micro-batch)."""
    drawn: list[np.int32] = []
    for layer in layers:
        text = f"dropout|{seed}|{step}|{micro_batch}|{layer.layer}".encode()
        drawn.append(np.frombuffer(hashlib.blake2b(text, digest_size=4).digest(), dtype=np.int32)[0])
    return drawn
