"""The layers of a transformer decoder: RMSNorm, grouped-query attention with RoPE, and a gated MLP.

Hidden states have the shape (tokens, width), and heads (samples, heads, length, head size). `shared` has the weights
that all tensor-parallel partitions use. A `Backend` selects the operators that depend on the device.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mindspore import Parameter, Tensor, nn

from .config import Config
from .linear import Linear, Shared
from .operators import GeGLU, Rotary, Softmax, SwapAxes, SwiGLU, add_mask, bmm, bmm_transposed, rms_norm

Normalize = Callable[[Tensor, Tensor, float], Tensor]
"""`rms_norm`, or a fused kernel that replaces it."""
RotaryTables = Mapping[int, Sequence[Tensor]]
"""The result of `Backend.create_rotary_tables` for each padded length."""
GATES: Mapping[str, type[nn.Cell]] = {"silu": SwiGLU, "gelu_pytorch_tanh": GeGLU}
"""The gated linear units, by transformers' name of their activation."""


class RMSNorm(nn.Cell):  # type: ignore[misc]
    """Computes x / sqrt(mean(x²) + eps) × weight. A zero-centered weight is stored as its difference from 1."""

    def __init__(self, weight: Parameter, config: Config, normalize: Normalize = rms_norm) -> None:
        super().__init__()
        self.weight = weight
        self.normalize = normalize
        self.eps = config.rms_norm_eps
        self.is_centered = config.zero_centered_norms

    def construct(self, x: Tensor) -> Tensor:
        return self.normalize(x, self.weight + 1 if self.is_centered else self.weight, self.eps)


class HeadNorm(nn.Cell):  # type: ignore[misc]
    """Normalizes each head of the queries or keys with the weight `shared[index]`."""

    def __init__(self, config: Config, index: int, normalize: Normalize = rms_norm) -> None:
        super().__init__()
        self.index = index
        self.size = config.head_dim
        self.normalize = normalize
        self.eps = config.rms_norm_eps
        self.is_centered = config.zero_centered_norms

    def construct(self, x: Tensor, shared: Shared) -> Tensor:
        weight = shared[self.index] + 1 if self.is_centered else shared[self.index]
        return self.normalize(x.reshape(-1, self.size), weight, self.eps).reshape(x.shape)


class RotaryHeads(nn.Cell):  # type: ignore[misc]
    """Splits queries or keys into heads, and applies RoPE."""

    def __init__(self, size: int, rotary_tables: RotaryTables) -> None:
        super().__init__()
        self.size = size
        self.lengths = tuple(rotary_tables)
        self.rotations = tuple(map(Rotary, rotary_tables.values()))
        self.swap_axes = SwapAxes()

    def construct(self, x: Tensor, length: int) -> Tensor:
        heads = self.swap_axes(x.reshape(-1, length, x.shape[1] // self.size, self.size))
        return self.rotations[self.lengths.index(length)](heads.reshape(-1, length, self.size)).reshape(heads.shape)


class DotProductAttention(nn.Cell):  # type: ignore[misc]
    """Computes softmax(scale × Q Kᵀ + mask) V. Unlike `ctx.BlockwiseAttention`, it holds all scores."""

    def __init__(self, scale: float) -> None:
        super().__init__()
        self.softmax = Softmax()
        self.scale = scale

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, mask: Tensor) -> Tensor:
        shape = (keys.shape[0] * keys.shape[1], -1, keys.shape[3])  # stacking a group's queries avoids repeating keys
        scores = bmm_transposed(queries.reshape(shape), keys.reshape(shape) * self.scale)
        return bmm(self.softmax(add_mask(scores, mask)), values.reshape(shape)).reshape(queries.shape)


def get_length(mask: Any) -> int:
    """Return the samples' length from a mask, from positions, or from the result of `Backend.find_documents`."""
    return mask[0] if isinstance(mask, tuple) else mask.shape[1]  # type: ignore[no-any-return]


class Attention(nn.Cell):  # type: ignore[misc]
    """Grouped-query attention over some key-value heads. `mask` is the last argument of `attend`.

    Each call of RoPE and of the exchange of axes has its own cell. If a block called a cell that defines `bprop` twice,
    Muster would compile it twice, and add kernels to keep MindSpore from confusing the calls.
    """

    def __init__(
        self,
        projections: Sequence[Linear],
        norms: Sequence[HeadNorm],
        rotaries: Sequence[nn.Cell],
        attend: nn.Cell,
        swaps: Sequence[Any],
    ) -> None:
        super().__init__()
        self.q_proj, self.k_proj, self.v_proj, self.o_proj = projections
        self.q_norm: nn.Cell = norms[0] if norms else None
        self.k_norm: nn.Cell = norms[1] if norms else None
        self.rotary, self.key_rotary = rotaries
        self.attend = attend
        self.swap_values, self.swap_heads = swaps
        self.size = self.rotary.size
        self.groups = self.k_proj.weight.shape[0] // self.size

    def construct(self, x: Tensor, mask: Tensor, shared: Shared) -> Tensor:
        # The structure of this method determines the order in which the three gradients of x are added.
        length = get_length(mask)
        queries = self.q_proj(x, shared)
        keys = self.k_proj(x, shared)
        if self.q_norm is not None:
            queries = self.q_norm(queries, shared)
            keys = self.k_norm(keys, shared)
        queries = self.rotary(queries, length)
        keys = self.key_rotary(keys, length)
        values = self.swap_values(self.v_proj(x, shared).reshape(-1, length, self.groups, self.size))
        heads = self.swap_heads(self.attend(queries, keys, values, mask))
        return self.o_proj(heads.reshape(x.shape[0], -1), shared)


class MLP(nn.Cell):  # type: ignore[misc]
    """A gated feed-forward layer over some hidden units."""

    def __init__(self, projections: Sequence[Linear], glu: nn.Cell) -> None:
        super().__init__()
        self.gate_proj, self.up_proj, self.down_proj = projections
        self.glu = glu

    def construct(self, x: Tensor, shared: Shared) -> Tensor:
        return self.down_proj(self.glu(self.gate_proj(x, shared), self.up_proj(x, shared)), shared)
