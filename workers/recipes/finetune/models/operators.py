"""The operators of the decoder's layers, each in its plain form and, where that is slow, in a form for CPUs.

MindSpore's CPU kernels are slow for most broadcasts and transposes.
RoPE's matrix product and SwiGLU's gradient gain no speed: the first also expresses partial RoPE, and the second
determines the rounding, and so the hashes of existing jobs.
"""

from collections.abc import Sequence

import numpy as np
from mindspore import Tensor, float16, float32, get_current_device, nn, ops

IS_CPU = get_current_device().device_target == "CPU"
MAX_HALF = 65280.0
"""The largest fp16 number, less a margin for rounding."""
GELU_A = (8 / np.pi) ** 0.5
GELU_B = 0.044715 * GELU_A
matmul = ops.MatMul()
bmm = ops.BatchMatMul()
bmm_transposed = ops.BatchMatMul(transpose_b=True)
# MindSpore fails to compile a helper that `construct` and `bprop` share if it branches, or calls these as functions.
tile = ops.Tile()
softmax = ops.Softmax()
transpose = ops.Transpose()
cast = ops.Cast()  # mixed precision inserts no casts into a `bprop`


def skip_tile(x: Tensor, repeats: tuple[int, ...]) -> Tensor:
    """Leave the repetition to the elementwise operator that reads `x`."""
    return x


broadcast = tile if IS_CPU else skip_tile


def add_row(x: Tensor, bias: Tensor) -> Tensor:
    """Add a bias in the type of `x`."""
    return x + cast(bias, x.dtype)


add_bias = ops.BiasAdd() if IS_CPU else add_row


@ops.constexpr  # type: ignore[untyped-decorator]
def mean_column(width: int) -> Tensor:
    """Return the column whose product with a matrix is the mean of each row."""
    return Tensor(np.full((width, 1), 1 / width, np.float32))


def rms_norm(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Divide each row by its root mean square, and multiply it by `weight`."""
    if not IS_CPU:
        x = cast(x, float32)
        return x * ops.rsqrt((x * x).mean(1, True) + eps) * weight
    column = mean_column(x.shape[1])
    if matmul(column.reshape(1, -1), column).dtype == float16:  # mixed precision: scale down rows that would overflow
        largest = cast(ops.stop_gradient(x), float32).abs().amax(1, True)
        factor = cast(ops.minimum(MAX_HALF / (largest * largest), 1), x.dtype)
        scale = ops.rsqrt(matmul(x * factor * x, column) + eps) * ops.sqrt(factor)
    else:
        scale = ops.rsqrt(matmul(x * x, column) + eps)
    return x * matmul(scale, weight.reshape(1, -1))


def add_mask(scores: Tensor, mask: Tensor) -> Tensor:
    """Add each sample's mask (samples, queries, keys) to the scores of all its heads."""
    if not IS_CPU:
        return (scores.reshape((mask.shape[0], -1, *mask.shape[1:])) + mask.unsqueeze(1)).reshape(scores.shape)
    return scores + tile(mask, (1, scores.size // mask.size, 1)).reshape(scores.shape)


def expand_row_sums(x: Tensor) -> Tensor:
    """Return the sums over the last axis, as an operand for `x`."""
    sums = x.reshape(-1, x.shape[-1]).sum(1, keepdims=True)  # only sums over a matrix are vectorized
    return broadcast(sums, (1, x.shape[-1])).reshape((*x.shape[:-1], -1))


class Softmax(nn.Cell):  # type: ignore[misc]
    """Softmax over the last axis. The built-in gradient broadcasts."""

    def construct(self, scores: Tensor) -> Tensor:
        return softmax(scores)

    def bprop(self, scores: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (out * (gradient - expand_row_sums(gradient * out)),)


@ops.constexpr  # type: ignore[untyped-decorator]
def swapped_rows(shape: tuple[int, ...]) -> Tensor:
    """Return the row indices that `gather_swapped` reads."""
    return Tensor(np.arange(np.prod(shape[:3]), dtype=np.int32).reshape(shape[:3]).swapaxes(1, 2).copy())


def gather_swapped(x: Tensor) -> Tensor:
    """Swap the middle axes by copying whole rows."""
    return ops.gather(x.reshape(-1, x.shape[3]), swapped_rows(x.shape), 0)


def transpose_middle(x: Tensor) -> Tensor:
    """Swap the middle axes. On CPUs, this copies single elements."""
    return transpose(x, (0, 2, 1, 3))


swap_axes = gather_swapped if IS_CPU else transpose_middle


class SwapAxes(nn.Cell):  # type: ignore[misc]
    """Swaps the middle two of four axes."""

    def construct(self, x: Tensor) -> Tensor:
        return swap_axes(x)

    def bprop(self, x: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (swap_axes(gradient),)


def keep_axes(heads: Tensor) -> Tensor:
    """Replace `SwapAxes` for an attention that takes the heads without a transpose."""
    return heads


def rotate(x: Tensor, cos: Tensor, sin: Tensor, rotate_half: Tensor) -> Tensor:
    """Rotate each head by the angles of its position."""
    swapped = matmul(x.reshape(-1, x.shape[2]), rotate_half).reshape(x.shape)
    repeats = (x.shape[0], 1, 1)
    return x * broadcast(cos, repeats) + swapped * broadcast(sin, repeats)


class Rotary(nn.Cell):  # type: ignore[misc]
    """Applies RoPE. Its gradient is the inverse rotation, which needs no saved activations."""

    def __init__(self, tables: Sequence[Tensor]) -> None:
        super().__init__()
        self.cos, self.sin, self.rotate_half = tables

    def construct(self, x: Tensor) -> Tensor:
        return rotate(x, self.cos, self.sin, self.rotate_half)

    def bprop(self, x: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (cast(rotate(cast(gradient, float32), self.cos, self.sin, -self.rotate_half), x.dtype),)


def create_mask(positions: Tensor) -> Tensor:
    """Return the causal mask (samples, length, length) in which token i sees the `positions[i]` tokens before it."""
    index = ops.arange(positions.shape[1], dtype=positions.dtype)
    distance = index.reshape(-1, 1) - index
    return cast(ops.logical_or(distance < 0, distance > positions.unsqueeze(2)), float32) * -1e9


class SwiGLU(nn.Cell):  # type: ignore[misc]
    """Computes silu(gate) × up. Saves only its inputs for the backward pass."""

    def construct(self, gate: Tensor, up: Tensor) -> Tensor:
        return gate * ops.sigmoid(gate) * up

    def bprop(self, gate: Tensor, up: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor, Tensor]:
        sigmoid = ops.sigmoid(gate)
        silu = gate * sigmoid
        return gradient * up * (sigmoid + silu - silu * sigmoid), gradient * silu


class GeGLU(nn.Cell):  # type: ignore[misc]
    """Gates with the tanh approximation of GELU, x × sigmoid(a x + b x³). Saves only its inputs."""

    def construct(self, gate: Tensor, up: Tensor) -> Tensor:
        return gate * ops.sigmoid(gate * (gate * gate * GELU_B + GELU_A)) * up

    def bprop(self, gate: Tensor, up: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor, Tensor]:
        sigmoid = ops.sigmoid(gate * (gate * gate * GELU_B + GELU_A))
        gelu = gate * sigmoid
        slope = gelu - gelu * sigmoid  # zero wherever gate² overflows in fp16, so it is multiplied first
        return gradient * up * (sigmoid + slope * GELU_A + slope * gate * gate * (3 * GELU_B)), gradient * gelu
