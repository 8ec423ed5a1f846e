"""The layers of a Llama, written for MindSpore's CPU kernels.

These kernels do not vectorize broadcasts, so operands are expanded with `tile` or an outer product.
Hidden states have the shape (tokens, width).
"""

import numpy as np
from mindspore import Parameter, Tensor, nn, ops
from mindspore.common.initializer import Normal, initializer

matmul, matmul_transposed = ops.MatMul(), ops.MatMul(transpose_b=True)
bmm, bmm_transposed = ops.BatchMatMul(), ops.BatchMatMul(transpose_b=True)


def linear_weight(config, inputs, outputs):
    return Parameter(initializer(Normal(config.initializer_range), (outputs, inputs)))


class RMSNorm(nn.Cell):
    def __init__(self, config):
        super().__init__()
        self.weight = Parameter(initializer("ones", config.hidden_size))
        self.mean = Tensor(np.full((config.hidden_size, 1), 1 / config.hidden_size, np.float32))
        self.eps = config.rms_norm_eps

    def construct(self, x):
        scale = ops.rsqrt(matmul(x * x, self.mean) + self.eps)
        return x * matmul(scale, self.weight.reshape(1, -1))


class Softmax(nn.Cell):
    """Softmax over the last axis. The built-in gradient broadcasts."""

    def construct(self, scores):
        return ops.softmax(scores)

    def bprop(self, scores, out, gradient):
        width = out.shape[-1]
        mean = (gradient * out).reshape(-1, width).sum(1, keepdims=True)  # only sums over a matrix are vectorized
        return (out * (gradient - ops.tile(mean, (1, width)).reshape(out.shape)),)


@ops.constexpr
def swapped_rows(shape):
    return Tensor(np.arange(np.prod(shape[:3]), dtype=np.int32).reshape(shape[:3]).swapaxes(1, 2).copy())


def swap_axes(x):
    return ops.gather(x.reshape(-1, x.shape[3]), swapped_rows(x.shape), 0)


class SwapAxes(nn.Cell):
    """Swaps the middle two of four axes. A gather copies whole rows, where a transpose copies single elements."""

    def construct(self, x):
        return swap_axes(x)

    def bprop(self, x, out, gradient):
        return (swap_axes(gradient),)


class Positions:
    """The rotary embedding tables and the causal mask, which all layers share."""

    def __init__(self, config, length):
        size = config.head_dim
        angles = np.tile(np.outer(np.arange(length), config.rope_theta ** (-np.arange(0, size, 2) / size)), 2)
        self.cos, self.sin = (Tensor(function(angles)[None].astype(np.float32)) for function in (np.cos, np.sin))
        self.rotate_half = Tensor((np.eye(size, k=size // 2) - np.eye(size, k=-size // 2)).astype(np.float32))
        self.mask = Tensor(np.triu(np.full((1, length, length), -1e9, np.float32), 1))


class Attention(nn.Cell):
    """Causal grouped-query attention over `groups` key-value heads."""

    def __init__(self, config, groups, positions):
        super().__init__()
        self.groups, self.size, self.length = groups, config.head_dim, positions.mask.shape[-1]
        self.repeats = config.num_attention_heads // config.num_key_value_heads
        self.q_proj = linear_weight(config, config.hidden_size, groups * self.repeats * self.size)
        self.k_proj = linear_weight(config, config.hidden_size, groups * self.size)
        self.v_proj = linear_weight(config, config.hidden_size, groups * self.size)
        self.o_proj = linear_weight(config, groups * self.repeats * self.size, config.hidden_size)
        self.cos, self.sin, self.rotate_half = positions.cos, positions.sin, positions.rotate_half
        self.mask, self.softmax, self.swap_axes = positions.mask, Softmax(), SwapAxes()

    def project(self, x, weight, repeats):
        """Return (samples × groups, repeats × length, size). Stacking a group's queries avoids repeating its keys."""
        heads = matmul_transposed(x, weight).reshape(-1, self.length, self.groups * repeats, self.size)
        return self.swap_axes(heads).reshape(-1, repeats * self.length, self.size)

    def rotate(self, x, repeats):
        swapped = matmul(x.reshape(-1, self.size), self.rotate_half).reshape(x.shape)
        tiles = (x.shape[0], repeats, 1)
        return x * ops.tile(self.cos, tiles) + swapped * ops.tile(self.sin, tiles)

    def construct(self, x):
        queries = self.rotate(self.project(x, self.q_proj, self.repeats), self.repeats)
        keys = self.rotate(self.project(x, self.k_proj, 1), 1) * self.size**-0.5
        scores = bmm_transposed(queries, keys) + ops.tile(self.mask, (keys.shape[0], self.repeats, 1))
        heads = bmm(self.softmax(scores), self.project(x, self.v_proj, 1))
        heads = self.swap_axes(heads.reshape(-1, self.groups * self.repeats, self.length, self.size))
        return matmul_transposed(heads.reshape(x.shape[0], -1), self.o_proj)


class MLP(nn.Cell):
    """A SwiGLU feed-forward layer with `width` hidden units."""

    def __init__(self, config, width):
        super().__init__()
        self.gate_proj = linear_weight(config, config.hidden_size, width)
        self.up_proj = linear_weight(config, config.hidden_size, width)
        self.down_proj = linear_weight(config, width, config.hidden_size)

    def construct(self, x):
        gate = matmul_transposed(x, self.gate_proj)
        return matmul_transposed(gate * ops.sigmoid(gate) * matmul_transposed(x, self.up_proj), self.down_proj)
