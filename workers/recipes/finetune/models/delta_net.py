"""Gated DeltaNet (arXiv:2412.06464): linear attention with one state matrix S per head.

For each token, S ← α S + β kᵀ (v - α k S), and the output is q S. Packed documents each start with S = 0.
"""

from collections.abc import Sequence
from decimal import Context, Decimal
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, float32, nn, ops
from mindspore.common.initializer import Normal, initializer

from .config import DeltaNetConfig
from .linear import Linear, Shared
from .operators import SwapAxes, SwiGLU, bmm, bmm_transposed, broadcast, cast, tile
from .scope import COLUMN_PARALLEL, ROW_PARALLEL, Scope, TensorParallel

CHUNK_SIZE = 64
RESET = -200.0
"""A log α whose exponential is zero, and of which a chunk's sum fits fp16."""
L2_EPS = 1e-6
transposed_bmm = ops.BatchMatMul(transpose_a=True)


class GatedDeltaNet(nn.Cell):  # type: ignore[misc]
    """The layer over some key heads and their value heads."""

    def __init__(self, features: Sequence[nn.Cell], gates: "Gates", rule: nn.Cell, output: "GatedOutput") -> None:
        super().__init__()
        self.queries, self.keys, self.values = features
        self.gates = gates
        self.rule = rule
        self.output = output

    def construct(self, x: Tensor, positions: Tensor, shared: Shared) -> Tensor:
        queries = self.queries(x, positions, shared)
        keys = self.keys(x, positions, shared)
        log_alpha, beta = self.gates(x, positions, shared)
        return self.output(x, self.rule(queries, keys, self.values(x, positions, shared), log_alpha, beta), shared)


class Features(nn.Cell):  # type: ignore[misc]
    """Returns queries, keys or values: a projection, a convolution and SiLU. A head's L2 norm is `norm`, unless 0."""

    def __init__(self, projection: Linear, kernel: Parameter, size: int, norm: float) -> None:
        super().__init__()
        self.projection = projection
        self.kernel = kernel
        self.size = size
        self.norm = norm
        self.convolve = CausalConvolution()
        self.swap_axes = SwapAxes()

    def construct(self, x: Tensor, positions: Tensor, shared: Shared) -> Tensor:
        x = self.convolve(cast(self.projection(x, shared), float32), self.kernel, positions).reshape(-1, self.size)
        x = x * ops.sigmoid(x)
        if self.norm:
            x = normalize(x, self.norm, L2_EPS)
        return self.swap_axes(x.reshape((*positions.shape, -1, self.size)))


def normalize(x: Tensor, norm: float, eps: float) -> Tensor:
    """Scale each row to an L2 norm."""
    return scale(x, ops.rsqrt((x * x).sum(1, keepdims=True) + eps) * norm)


class CausalConvolution(nn.Cell):  # type: ignore[misc]
    """Convolves each channel over the tokens of a document. The kernel has the shape (channels, 1, taps)."""

    def construct(self, x: Tensor, kernel: Tensor, positions: Tensor) -> Tensor:
        count = x.shape[0]
        taps = ops.unbind(kernel, 2)
        padded = ops.concat((ops.zeros((1, x.shape[1]), x.dtype), x))
        rows = ops.arange(1, count + 1)
        y = x * broadcast(taps[-1].reshape(1, -1), (count, 1))
        for lag in range(1, len(taps)):
            earlier = ops.gather(padded, (rows - lag) * cast(positions.reshape(-1) >= lag, rows.dtype), 0)
            y = y + earlier * broadcast(taps[-1 - lag].reshape(1, -1), (count, 1))
        return y


class Gates(nn.Cell):  # type: ignore[misc]
    """Returns log α and β, each of shape (samples, heads, length, 1)."""

    def __init__(self, a_proj: Linear, b_proj: Linear, a_log: Parameter, dt_bias: Parameter) -> None:
        super().__init__()
        self.a_proj = a_proj
        self.b_proj = b_proj
        self.a_log = a_log
        self.dt_bias = dt_bias
        self.swap_alpha = SwapAxes()
        self.swap_beta = SwapAxes()

    def construct(self, x: Tensor, positions: Tensor, shared: Shared) -> tuple[Tensor, Tensor]:
        log_alpha = -ops.exp(self.a_log) * softplus(cast(self.a_proj(x, shared), float32) + self.dt_bias)
        log_alpha = ops.maximum(log_alpha + RESET * cast(positions.reshape(-1, 1) == 0, float32), RESET)
        beta = ops.sigmoid(cast(self.b_proj(x, shared), float32))
        shape = (*positions.shape, -1, 1)
        return self.swap_alpha(log_alpha.reshape(shape)), self.swap_beta(beta.reshape(shape))


def softplus(x: Tensor) -> Tensor:
    """Return log(1 + exp(x)), with a finite gradient for every x."""
    return ops.select(x > 20, x, ops.log1p(ops.exp(ops.minimum(x, 30))))


class DeltaRule(nn.Cell):  # type: ignore[misc]
    """Runs the recurrence in chunks of tokens. Consecutive value heads share a head of the queries and keys."""

    def __init__(self) -> None:
        super().__init__()
        self.split = SplitChunks()
        self.invert = TriangularInverse()

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, log_alpha: Tensor, beta: Tensor) -> Tensor:
        samples, heads, length, size = values.shape
        if (repeats := heads // keys.shape[1]) > 1:
            queries = tile(queries, (1, 1, repeats, 1))
            keys = tile(keys, (1, 1, repeats, 1))
        inputs = [each.reshape(samples * heads, length, -1) for each in (queries, keys, values, log_alpha, beta)]
        state = ops.zeros((samples * heads, keys.shape[3], size), float32)
        outputs = []
        for chunk in zip(*map(self.split, inputs), strict=True) if length > CHUNK_SIZE else [inputs]:
            output, state = self.advance(state, chunk)
            outputs.append(output)
        return ops.concat(outputs, 1).reshape(values.shape)

    def advance(self, state: Tensor, chunk: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return a chunk's outputs and final state. The values that its tokens write solve a triangular system."""
        q, k, v, log_alpha, beta = chunk
        causal, strict = (repeat_matrix(np.tri(q.shape[1], k=offset), q) for offset in (0, -1))
        # Products of α between two tokens. Differences of cumulative sums would cancel after a reset.
        decay = ops.exp(bmm(causal, scale(strict, log_alpha))) * causal
        from_start = ops.exp(bmm(causal, log_alpha))
        to_end = ops.exp(transposed_bmm(strict, log_alpha))
        inverse = self.invert(scale(bmm_transposed(k, k) * decay, beta))
        written = bmm(inverse, scale(v - scale(bmm(k, state), from_start), beta))
        output = scale(bmm(q, state), from_start) + bmm(bmm_transposed(q, k) * decay, written)
        kept = scale(state.reshape(q.shape[0], -1), ops.exp(log_alpha.sum(1))).reshape(state.shape)
        return output, kept + transposed_bmm(scale(k, to_end), written)


class SplitChunks(nn.Cell):  # type: ignore[misc]
    """Splits the tokens. The gradient of each slice would have the size of the whole sequence."""

    def construct(self, x: Tensor) -> tuple[Tensor, ...]:
        tokens = np.split(np.arange(x.shape[1], dtype=np.int32), range(CHUNK_SIZE, x.shape[1], CHUNK_SIZE))
        return tuple(ops.gather(x, Tensor(each), 1) for each in tokens)

    def bprop(self, x: Tensor, out: Any, gradients: tuple[Tensor, ...]) -> tuple[Tensor]:
        return (ops.concat(gradients, 1),)


class TriangularInverse(nn.Cell):  # type: ignore[misc]
    """Returns (I + L)⁻¹ for the part L below the diagonal. It merges blocks, since powers of L can be huge."""

    def construct(self, matrices: Tensor) -> Tensor:
        index = np.arange(matrices.shape[1])
        inverse = repeat_matrix(np.eye(len(index)), matrices)
        for level in range((len(index) - 1).bit_length()):
            corners = matrices * repeat_matrix(np.tril((index[:, None] ^ index) >> level == 1), matrices)
            inverse = inverse - (bmm(bmm(inverse, corners), inverse) if level else corners)
        return inverse

    def bprop(self, matrices: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (bmm_transposed(transposed_bmm(out, gradient), out) * repeat_matrix(-np.tri(out.shape[1], k=-1), out),)


def repeat_matrix(matrix: Any, like: Tensor) -> Tensor:
    """Return a constant matrix for each head."""
    return tile(Tensor(matrix[None].astype(np.float32)), (like.shape[0], 1, 1))


def scale(x: Tensor, factors: Tensor) -> Tensor:
    """Multiply each row by its factor."""
    return (x.reshape(-1, x.shape[-1]) * broadcast(factors.reshape(-1, 1), (1, x.shape[-1]))).reshape(x.shape)


class GatedOutput(nn.Cell):  # type: ignore[misc]
    """Normalizes each head with the weight `shared[index]`, gates it, and projects the heads."""

    def __init__(self, z_proj: Linear, out_proj: Linear, index: int, eps: float) -> None:
        super().__init__()
        self.z_proj = z_proj
        self.out_proj = out_proj
        self.index = index
        self.eps = eps
        self.swap_axes = SwapAxes()
        self.glu = SwiGLU()

    def construct(self, x: Tensor, heads: Tensor, shared: Shared) -> Tensor:
        gate = self.z_proj(x, shared)
        size = heads.shape[3]
        # RMSNorm in fp32: a head can be so small that the gradient of `rms_norm` overflows in fp16.
        heads = normalize(self.swap_axes(heads).reshape(-1, size), size**0.5, size * self.eps)
        heads = heads * broadcast(shared[self.index].reshape(1, -1), (heads.shape[0], 1))
        return self.out_proj(self.glu(gate, cast(heads.reshape(gate.shape), gate.dtype)), shared)


def create_delta_net(scope: Scope, config: DeltaNetConfig) -> TensorParallel:
    """Return the layer, partitioned by key heads."""
    key_heads = scope.split(config.num_key_heads)
    heads = key_heads * config.num_value_heads // config.num_key_heads
    widths = heads * config.value_head_dim
    features = create_features(scope, config, key_heads * config.key_head_dim, widths)
    gates = create_gates(scope, heads)
    z_proj = scope.create_linear("in_proj_z", widths, COLUMN_PARALLEL)
    out_proj = scope.create_linear("out_proj", widths, ROW_PARALLEL)
    norm = scope.share("norm.weight", initializer("ones", config.value_head_dim))
    outputs = [GatedOutput(*each, norm, scope.config.rms_norm_eps) for each in zip(z_proj, out_proj, strict=True)]
    return TensorParallel(scope, list(map(scope.backend.create_delta_net, features, gates, outputs)))


def create_features(scope: Scope, config: DeltaNetConfig, keys: Any, values: Any) -> list[list[Features]]:
    """Return each partition's queries, keys and values, given their widths. The stored tensors join all three."""
    widths = np.concatenate((keys, keys, values)).tolist()
    init = Normal(scope.config.initializer_range)
    projections = scope.create_linear("in_proj_qkv", widths, COLUMN_PARALLEL)
    parts = len(keys)
    kernels = scope.create_weight("conv1d.weight", [initializer(init, (n, 1, config.conv_kernel_dim)) for n in widths])
    sizes = config.key_head_dim, config.key_head_dim, config.value_head_dim
    norms = config.key_head_dim**-0.5, 1.0, 0.0
    return [list(map(Features, projections[at::parts], kernels[at::parts], sizes, norms)) for at in range(parts)]


def create_gates(scope: Scope, heads: Any) -> list[Gates]:
    """Return each partition's gates. Without pretrained weights, the heads' decay rates are spread up to 16."""
    a_proj, b_proj = (scope.create_linear(f"in_proj_{name}", heads, COLUMN_PARALLEL) for name in "ab")
    # Pretraining draws them as transformers does. Fine-tuning from scratch keeps its released values.
    spread = scope.create_generator("A_log").uniform if scope.params.is_pretraining else np.linspace
    rates = np.split(spread(0.01, 16, heads.sum()).astype(np.float32), heads.cumsum()[:-1])
    # The option decides, not the backend, because the conformance check's reference must start from the same weights.
    log = compute_exact_logs if scope.params.kernels else np.log
    a_log = scope.create_weight("A_log", [log(each) for each in rates])
    return list(map(Gates, a_proj, b_proj, a_log, scope.create_weight("dt_bias", list(map(np.ones_like, rates)))))


def compute_exact_logs(values: Any) -> Any:
    """Return float32 logarithms that are the same on every CPU, unlike NumPy's."""
    return np.array([float(Decimal(each).ln(Context())) for each in values.tolist()], np.float32)
