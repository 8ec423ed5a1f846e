"""The decoder's layers, written for MindSpore's CPU kernels.

These kernels do not vectorize broadcasts, so operands are expanded with `tile` or an outer product.
Hidden states have the shape (tokens, width). `shared` has the weights that all tensor-parallel partitions use.
"""

import numpy as np
from mindspore import Tensor, nn, ops

matmul, matmul_transposed = ops.MatMul(), ops.MatMul(transpose_b=True)
bmm, bmm_transposed = ops.BatchMatMul(), ops.BatchMatMul(transpose_b=True)
add_bias = ops.BiasAdd()


class Linear(nn.Cell):
    def __init__(self, weight, bias, lora):
        super().__init__()
        self.weight, self.bias, self.lora = weight, bias, lora

    def construct(self, x, shared):
        y = matmul_transposed(x, self.weight)
        if self.bias is not None:
            y = add_bias(y, self.bias)
        if self.lora is not None:
            y = y + self.lora(x, shared)
        return y


class LoRA(nn.Cell):
    """The low-rank update scale × B A x. A partition holds a slice of one factor; the other is `shared[index]`."""

    def __init__(self, factor, index, shares_a, scale):
        super().__init__()
        self.factor, self.index, self.shares_a, self.scale = factor, index, shares_a, scale

    def construct(self, x, shared):
        a, b = (shared[self.index], self.factor) if self.shares_a else (self.factor, shared[self.index])
        return matmul_transposed(matmul_transposed(x, a) * self.scale, b)


@ops.constexpr
def mean_column(width):
    return Tensor(np.full((width, 1), 1 / width, np.float32))


def rms_norm(x, weight, eps):
    scale = ops.rsqrt(matmul(x * x, mean_column(x.shape[1])) + eps)
    return x * matmul(scale, weight.reshape(1, -1))


class RMSNorm(nn.Cell):
    def __init__(self, weight, eps):
        super().__init__()
        self.weight, self.eps = weight, eps

    def construct(self, x):
        return rms_norm(x, self.weight, self.eps)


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


def compute_frequencies(rope, size):
    frequencies = rope["rope_theta"] ** (-np.arange(0, size, 2) / size)
    if rope["rope_type"] == "llama3":  # scales only the frequencies with few periods in the original context
        periods = frequencies * rope["original_max_position_embeddings"] / (2 * np.pi)
        bounds = rope["low_freq_factor"], rope["high_freq_factor"]
        return frequencies * np.interp(periods, bounds, (1 / rope["factor"], 1))
    return frequencies / rope.get("factor", 1)


def create_rotary_tables(config, length):
    """Return cos, sin and the matrix that swaps a head's halves. RoPE is relative, so packing does not affect them."""
    size = config.head_dim
    angles = np.tile(np.outer(np.arange(length), compute_frequencies(config.rope, size)), (1, 1, 2))
    rotate_half = np.eye(size, k=size // 2) - np.eye(size, k=-size // 2)
    return [Tensor(table.astype(np.float32)) for table in (np.cos(angles), np.sin(angles), rotate_half)]


def create_mask(positions):
    """Return the causal mask (samples, length, length) of packed documents, whose positions each start at 0."""
    index = np.arange(positions.shape[1], dtype=np.int32)
    distance = index[:, None] - index
    is_visible = (distance >= 0) & (distance <= positions.asnumpy()[:, :, None])
    return Tensor.from_numpy(np.where(is_visible, np.float32(0), np.float32(-1e9)))


class Attention(nn.Cell):
    """Grouped-query attention over some key-value heads. `norms` are the indexes of the q and k norms in `shared`."""

    def __init__(self, config, projections, norms, rotary_tables):
        super().__init__()
        self.q_proj, self.k_proj, self.v_proj, self.o_proj = projections
        self.q_norm, self.k_norm = norms
        self.cos, self.sin, self.rotate_half = rotary_tables
        self.size, self.length, self.eps = config.head_dim, self.cos.shape[1], config.rms_norm_eps
        self.groups = self.k_proj.weight.shape[0] // self.size
        self.repeats = config.num_attention_heads // config.num_key_value_heads
        self.softmax, self.swap_axes = Softmax(), SwapAxes()

    def split_heads(self, x, repeats):
        """Return (samples × groups, repeats × length, size). Stacking a group's queries avoids repeating its keys."""
        heads = x.reshape(-1, self.length, self.groups * repeats, self.size)
        return self.swap_axes(heads).reshape(-1, repeats * self.length, self.size)

    def rotate(self, x, repeats):
        swapped = matmul(x.reshape(-1, self.size), self.rotate_half).reshape(x.shape)
        tiles = (x.shape[0], repeats, 1)
        return x * ops.tile(self.cos, tiles) + swapped * ops.tile(self.sin, tiles)

    def construct(self, x, mask, shared):
        queries, keys = self.q_proj(x, shared), self.k_proj(x, shared)
        if self.q_norm is not None:
            queries = rms_norm(queries.reshape(-1, self.size), shared[self.q_norm], self.eps)
            keys = rms_norm(keys.reshape(-1, self.size), shared[self.k_norm], self.eps)
        queries = self.rotate(self.split_heads(queries, self.repeats), self.repeats)
        keys = self.rotate(self.split_heads(keys, 1), 1) * self.size**-0.5
        scores = bmm_transposed(queries, keys)
        scores = scores + ops.tile(mask, (1, self.groups * self.repeats, 1)).reshape(scores.shape)
        heads = bmm(self.softmax(scores), self.split_heads(self.v_proj(x, shared), 1))
        heads = self.swap_axes(heads.reshape(-1, self.groups * self.repeats, self.length, self.size))
        return self.o_proj(heads.reshape(x.shape[0], -1), shared)


class MLP(nn.Cell):
    """A SwiGLU feed-forward layer over some hidden units."""

    def __init__(self, projections):
        super().__init__()
        self.gate_proj, self.up_proj, self.down_proj = projections

    def construct(self, x, shared):
        gate = self.gate_proj(x, shared)
        return self.down_proj(gate * ops.sigmoid(gate) * self.up_proj(x, shared), shared)
