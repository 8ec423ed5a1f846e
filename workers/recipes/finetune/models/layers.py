"""The decoder's layers, written for MindSpore's CPU kernels.

These kernels do not vectorize broadcasts, so operands are expanded with `tile` or an outer product.
Hidden states have the shape (tokens, width). `shared` has the weights that all tensor-parallel partitions use.
"""

from collections.abc import Mapping, Sequence

import numpy as np
from mindspore import Parameter, Tensor, float32, from_numpy, nn, ops

from .config import Config
from .linear import Linear, Shared

matmul = ops.MatMul()
bmm, bmm_transposed = ops.BatchMatMul(), ops.BatchMatMul(transpose_b=True)
# MindSpore fails to compile a helper that `construct` and `bprop` share if it calls these as functions.
tile, softmax = ops.Tile(), ops.Softmax()
cast = ops.Cast()  # mixed precision inserts no casts into a `bprop`
GELU_A = (8 / np.pi) ** 0.5
GELU_B = 0.044715 * GELU_A
RotaryTables = Mapping[int, Sequence[Tensor]]
"""The result of `create_rotary_tables` for each padded length."""


@ops.constexpr  # type: ignore[untyped-decorator]
def mean_column(width: int) -> Tensor:
    """Return the column whose product with a matrix is the mean of each row."""
    return Tensor(np.full((width, 1), 1 / width, np.float32))


def rms_norm(x: Tensor, weight: Parameter, eps: float, is_centered: bool) -> Tensor:
    """Divide each row by its root mean square, and multiply it by `weight`, or by 1 + `weight` if it is centered."""
    scale = ops.rsqrt(matmul(x * x, mean_column(x.shape[1])) + eps)
    return x * matmul(scale, (weight + 1 if is_centered else weight).reshape(1, -1))


class RMSNorm(nn.Cell):  # type: ignore[misc]
    """Root mean square normalization."""

    def __init__(self, weight: Parameter, config: Config) -> None:
        super().__init__()
        self.weight, self.eps, self.is_centered = weight, config.rms_norm_eps, config.zero_centered_norms

    def construct(self, x: Tensor) -> Tensor:
        return rms_norm(x, self.weight, self.eps, self.is_centered)


def expand_row_sums(x: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Return the sums over the last axis, repeated to `shape`."""
    sums = x.reshape(-1, x.shape[-1]).sum(1, keepdims=True)  # only sums over a matrix are vectorized
    return tile(sums, (1, shape[-1])).reshape(shape)


class Softmax(nn.Cell):  # type: ignore[misc]
    """Softmax over the last axis. The built-in gradient broadcasts."""

    def construct(self, scores: Tensor) -> Tensor:
        return softmax(scores)

    def bprop(self, scores: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (out * (gradient - expand_row_sums(gradient * out, out.shape)),)


class DotProductAttention(nn.Cell):  # type: ignore[misc]
    """Like `ctx.BlockwiseAttention`, but faster for short sequences. It saves its probabilities, and takes a mask."""

    def __init__(self, scale: float) -> None:
        super().__init__()
        self.softmax, self.scale = Softmax(), scale

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, mask: Tensor) -> Tensor:
        shape = (keys.shape[0] * keys.shape[1], -1, keys.shape[3])  # stacking a group's queries avoids repeating keys
        scores = bmm_transposed(queries.reshape(shape), keys.reshape(shape) * self.scale)
        scores = scores + tile(mask, (1, scores.size // mask.size, 1)).reshape(scores.shape)
        return bmm(self.softmax(scores), values.reshape(shape)).reshape(queries.shape)


@ops.constexpr  # type: ignore[untyped-decorator]
def swapped_rows(shape: tuple[int, ...]) -> Tensor:
    """Return the row indices that `swap_axes` gathers."""
    return Tensor(np.arange(np.prod(shape[:3]), dtype=np.int32).reshape(shape[:3]).swapaxes(1, 2).copy())


def swap_axes(x: Tensor) -> Tensor:
    """Swap the middle two of four axes."""
    return ops.gather(x.reshape(-1, x.shape[3]), swapped_rows(x.shape), 0)


class SwapAxes(nn.Cell):  # type: ignore[misc]
    """Swaps the middle two of four axes. A gather copies whole rows, where a transpose copies single elements."""

    def construct(self, x: Tensor) -> Tensor:
        return swap_axes(x)

    def bprop(self, x: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (swap_axes(gradient),)


def rotate(x: Tensor, cos: Tensor, sin: Tensor, rotate_half: Tensor) -> Tensor:
    """Rotate each head by the angles of its position."""
    swapped = matmul(x.reshape(-1, x.shape[2]), rotate_half).reshape(x.shape)
    tiles = (x.shape[0], 1, 1)
    return x * tile(cos, tiles) + swapped * tile(sin, tiles)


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
    """Return the causal mask (samples, length, length) of packed documents, whose positions each start at 0."""
    index = np.arange(positions.shape[1], dtype=np.int32)
    distance = index[:, None] - index
    is_visible = (distance >= 0) & (distance <= positions.asnumpy()[:, :, None])
    return from_numpy(np.where(is_visible, np.float32(0), np.float32(-1e9)))


class HeadNorm(nn.Cell):  # type: ignore[misc]
    """Normalizes each head of the queries or keys with the weight `shared[index]`."""

    def __init__(self, config: Config, index: int) -> None:
        super().__init__()
        self.index, self.size = index, config.head_dim
        self.eps, self.is_centered = config.rms_norm_eps, config.zero_centered_norms

    def construct(self, x: Tensor, shared: Shared) -> Tensor:
        return rms_norm(x.reshape(-1, self.size), shared[self.index], self.eps, self.is_centered).reshape(x.shape)


class RotaryHeads(nn.Cell):  # type: ignore[misc]
    """Splits queries or keys into heads, and applies RoPE."""

    def __init__(self, size: int, rotary_tables: RotaryTables) -> None:
        super().__init__()
        self.size, self.lengths = size, tuple(rotary_tables)
        self.rotations, self.swap_axes = tuple(map(Rotary, rotary_tables.values())), SwapAxes()

    def construct(self, x: Tensor, length: int) -> Tensor:
        heads = self.swap_axes(x.reshape(-1, length, x.shape[1] // self.size, self.size))
        return self.rotations[self.lengths.index(length)](heads.reshape(-1, length, self.size)).reshape(heads.shape)


class Attention(nn.Cell):  # type: ignore[misc]
    """Grouped-query attention over some key-value heads. `mask` is the last argument of `attend`."""

    def __init__(
        self, projections: Sequence[Linear], norms: Sequence[HeadNorm], rotary: RotaryHeads, attend: nn.Cell
    ) -> None:
        super().__init__()
        self.q_proj, self.k_proj, self.v_proj, self.o_proj = projections
        self.q_norm: nn.Cell = norms[0] if norms else None
        self.k_norm: nn.Cell = norms[1] if norms else None
        self.rotary, self.attend, self.swap_axes = rotary, attend, SwapAxes()
        self.size, self.groups = rotary.size, self.k_proj.weight.shape[0] // rotary.size

    def construct(self, x: Tensor, mask: Tensor, shared: Shared) -> Tensor:
        # The structure of this method determines the order in which the three gradients of x are added.
        length = mask.shape[1]
        queries, keys = self.q_proj(x, shared), self.k_proj(x, shared)
        if self.q_norm is not None:
            queries, keys = self.q_norm(queries, shared), self.k_norm(keys, shared)
        queries, keys = self.rotary(queries, length), self.rotary(keys, length)
        values = self.swap_axes(self.v_proj(x, shared).reshape(-1, length, self.groups, self.size))
        heads = self.swap_axes(self.attend(queries, keys, values, mask))
        return self.o_proj(heads.reshape(x.shape[0], -1), shared)


class SwiGLU(nn.Cell):  # type: ignore[misc]
    """Saves only its inputs for the backward pass."""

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


GATES: Mapping[str, type[nn.Cell]] = {"silu": SwiGLU, "gelu_pytorch_tanh": GeGLU}
"""The gated linear units, by transformers' name of their activation."""


class MLP(nn.Cell):  # type: ignore[misc]
    """A gated feed-forward layer over some hidden units."""

    def __init__(self, projections: Sequence[Linear], activation: str) -> None:
        super().__init__()
        self.gate_proj, self.up_proj, self.down_proj = projections
        self.glu = GATES[activation]()

    def construct(self, x: Tensor, shared: Shared) -> Tensor:
        return self.down_proj(self.glu(self.gate_proj(x, shared), self.up_proj(x, shared)), shared)
