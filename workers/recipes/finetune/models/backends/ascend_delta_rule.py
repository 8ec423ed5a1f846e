"""The delta rule and its convolution on Ascend, where a launch costs more than a chunk's arithmetic.

Each chunk maps the state S to M S + B. M, B and the outputs are computed for all chunks at once, so only that step is
sequential, with one kernel per chunk in each direction.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from mindspore import Tensor, float32, mint, nn

from ..backend import Backend
from ..delta_net import L2_EPS, RESET, Features, GatedDeltaNet, GatedOutput, Gates
from ..linear import Shared
from ..operators import cast

CHUNK_SIZE = 128
LEVELS = CHUNK_SIZE.bit_length() - 1
pad = mint.nn.functional.pad


class AscendDeltaNet(GatedDeltaNet):
    """Computes `GatedDeltaNet` from the weights of the same cells, with fewer kernels. Heads are not transposed."""

    def __init__(self, backend: Backend, features: Sequence[Features], gates: Gates, output: GatedOutput) -> None:
        super().__init__(features, gates, BatchedDeltaRule(features[1].size), output)
        self.convolve = ShiftedConvolution(features[0].kernel.requires_grad)
        self.normalize = backend.select_norm()
        self.glu = backend.create_gate("silu")

    def construct(self, x: Tensor, positions: Tensor, shared: Shared) -> Tensor:
        heads = self.rule(*self.compute_features(x, positions, shared), *self.compute_gates(x, positions, shared))
        return self.project_heads(x, heads, shared)

    def project_heads(self, x: Tensor, heads: Tensor, shared: Shared) -> Tensor:
        """Compute `GatedOutput`."""
        gate = self.output.z_proj(x, shared)
        heads = self.normalize(heads.reshape(-1, heads.shape[3]), shared[self.output.index], self.output.eps)
        return self.output.out_proj(self.glu(gate, cast(heads.reshape(gate.shape), gate.dtype)), shared)

    def compute_features(self, x: Tensor, positions: Tensor, shared: Shared) -> list[Tensor]:
        """Return the queries, keys and values, which share one convolution."""
        features = self.queries, self.keys, self.values
        projected = cast(mint.cat([each.projection(x, shared) for each in features], 1), float32)
        convolved = mint.nn.functional.silu(self.convolve(projected, self.join_kernels(), positions))
        parts = mint.split(convolved, [len(each.kernel) for each in features], 1)
        heads = [part.reshape((*positions.shape, -1, each.size)) for each, part in zip(features, parts, strict=True)]
        return [*map(self.scale_heads, heads, [each.norm for each in features])]

    def join_kernels(self) -> Tensor:
        """Return the weights of the convolution, with a row for each tap."""
        kernels = [each.kernel for each in (self.queries, self.keys, self.values)]
        return mint.cat(kernels).squeeze(1).transpose(0, 1).contiguous()

    def create_gains(self, size: int, norm: float) -> Tensor:
        """Return the weight with which RMSNorm gives an L2 norm."""
        return mint.full((size,), norm / size**0.5, dtype=float32)

    def scale_heads(self, heads: Tensor, norm: float) -> Tensor:
        """Scale each head to an L2 norm, unless that is 0."""
        if not norm:
            return heads
        size = heads.shape[3]
        return self.normalize(heads, self.create_gains(size, norm), L2_EPS / size)

    def compute_gates(self, x: Tensor, positions: Tensor, shared: Shared) -> list[Tensor]:
        """Return log α and β."""
        gates = self.gates
        steps = mint.nn.functional.softplus(cast(gates.a_proj(x, shared), float32) + gates.dt_bias)
        log_alpha = -mint.exp(gates.a_log) * steps
        # The gradient of `clamp` would upload its bound.
        log_alpha = log_alpha.masked_fill(mint.logical_or(positions.reshape(-1, 1) == 0, log_alpha < RESET), RESET)
        beta = mint.sigmoid(cast(gates.b_proj(x, shared), float32))
        return [each.reshape((*positions.shape, -1, 1)) for each in (log_alpha, beta)]


class BatchedDeltaRule(nn.Cell):  # type: ignore[misc]
    """Computes `DeltaRule` in float32, for heads of the shape (samples, length, heads, size)."""

    def __init__(self, key_size: int) -> None:
        super().__init__()
        self.causal = upload(np.tri(CHUNK_SIZE))
        self.strict = upload(np.tri(CHUNK_SIZE, k=-1))
        self.identity = upload(np.eye(key_size))
        self.invert = TriangularInverse()
        self.scan = StateScan()
        self.to_float(float32)  # overrides mixed precision

    def construct(
        self, queries: Tensor, keys: Tensor, values: Tensor, log_alpha: Tensor, beta: Tensor, scan: Any = None
    ) -> Tensor:
        """Return the outputs. Decoding replaces `StateScan` by `scan`, which continues from a state."""
        samples, length, heads, size = values.shape
        q, k, v, log_alpha, beta = (split_chunks(each, heads) for each in (queries, keys, values, log_alpha, beta))
        # Products of α between two tokens. Differences of cumulative sums would cancel after a reset.
        decay = mint.exp(mint.matmul(self.causal, self.strict * log_alpha)) * self.causal
        from_start = mint.exp(mint.matmul(self.causal, log_alpha))
        to_end = decay.narrow(1, CHUNK_SIZE - 1, 1)
        # The tokens write u - w S, which solves a triangular system.
        solve = self.invert(mint.bmm(k, flip(k)) * decay * beta) * flip(beta)
        u = mint.bmm(solve, v)
        w = mint.bmm(solve * flip(from_start), k)
        final_keys = flip(k * flip(to_end))
        transitions = self.identity * from_start.narrow(1, CHUNK_SIZE - 1, 1) - mint.bmm(final_keys, w)
        states = (scan or self.scan)(transitions, mint.bmm(final_keys, u), samples * heads)
        output = mint.bmm(q * from_start, states) + mint.bmm(mint.bmm(q, flip(k)) * decay, u - mint.bmm(w, states))
        output = output.reshape(-1, samples, heads, CHUNK_SIZE, size).permute(1, 0, 3, 2, 4)
        output = output.reshape(samples, -1, heads, size)
        return output.narrow(1, 0, length) if length % CHUNK_SIZE else output


def upload(matrix: Any) -> Tensor:
    """Return a constant on the device. An operator would wait for the device to upload a host tensor."""
    return Tensor(matrix.astype(np.float32)).to("Ascend")


def flip(matrices: Tensor) -> Tensor:
    """Return a view of the transposed matrices."""
    return matrices.transpose(1, 2)


def split_chunks(x: Tensor, heads: int) -> Tensor:
    """Return the shape (chunks × samples × heads, tokens, size), with each head repeated for its value heads."""
    samples, length, own_heads, size = x.shape
    if length % CHUNK_SIZE:  # tokens with β = 0 and α = 1 leave the state unchanged
        x = pad(x, (0, 0, 0, 0, 0, -length % CHUNK_SIZE))
    x = x.reshape(samples, -1, CHUNK_SIZE, own_heads, 1, size).permute(1, 0, 3, 4, 2, 5)
    if heads > own_heads:
        x = mint.broadcast_to(x, (*x.shape[:3], heads // own_heads, CHUNK_SIZE, size))
    return x.reshape(-1, CHUNK_SIZE, size)


class StateScan(nn.Cell):  # type: ignore[misc]
    """Returns the states before all chunks, given each chunk's M and B for `heads` consecutive heads."""

    def construct(self, transitions: Tensor, additions: Tensor, heads: int) -> Tensor:
        return mint.cat(accumulate_states(mint.split(transitions, heads), mint.split(additions, heads)))

    def bprop(self, transitions: Tensor, additions: Tensor, heads: int, out: Tensor, gradient: Tensor) -> Any:
        backward = accumulate_states(mint.split(flip(transitions), heads)[::-1], mint.split(gradient, heads)[::-1])
        d_additions = mint.cat(backward[::-1])
        return mint.bmm(d_additions, flip(out)), d_additions, None


def accumulate_states(transitions: Any, additions: Any) -> list[Tensor]:
    """Return S before each step S ← M S + B, starting from zero."""
    states = [mint.zeros(additions[0].shape, dtype=float32)]
    for transition, addition in zip(transitions[:-1], additions[:-1], strict=True):
        states.append(mint.baddbmm(addition, transition, states[-1]))
    return states


class TriangularInverse(nn.Cell):  # type: ignore[misc]
    """See `TriangularInverse` in delta_net.py. CANN's triangular solver runs on the NPU's slow AI CPU."""

    def __init__(self) -> None:
        super().__init__()
        index = np.arange(CHUNK_SIZE)
        self.corners = tuple(upload(np.tril((index[:, None] ^ index) >> level == 1)) for level in range(LEVELS))
        self.identity = upload(np.eye(CHUNK_SIZE))

    def construct(self, matrices: Tensor) -> Tensor:
        inverse = self.identity - matrices * self.corners[0]
        for corners in self.corners[1:]:
            inverse = mint.baddbmm(inverse, mint.bmm(inverse, matrices * corners), inverse, alpha=-1)
        return inverse

    def bprop(self, matrices: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        return (-mint.tril(mint.bmm(mint.bmm(flip(out), gradient), flip(out)), -1),)


class ShiftedConvolution(nn.Cell):  # type: ignore[misc]
    """Computes `CausalConvolution` from shifted views. `taps` has the shape (taps, channels)."""

    def __init__(self, is_trained: bool) -> None:
        super().__init__()
        self.is_trained = is_trained

    def construct(self, x: Tensor, taps: Tensor, positions: Tensor) -> Tensor:
        y = x * taps[-1]
        for lag, is_inside in list_lags(taps, positions):
            y[lag:].add_(x[:-lag] * is_inside * taps[-1 - lag])
        return y

    def bprop(self, x: Tensor, taps: Tensor, positions: Tensor, out: Tensor, gradient: Tensor) -> Any:
        d_x = gradient * taps[-1]
        d_taps = mint.zeros_like(taps)
        if self.is_trained:
            d_taps[-1] = (gradient * x).sum(0)
        for lag, is_inside in list_lags(taps, positions):
            later = gradient[lag:] * is_inside
            d_x[:-lag].add_(later * taps[-1 - lag])
            if self.is_trained:
                d_taps[-1 - lag] = (later * x[:-lag]).sum(0)
        return d_x, d_taps, None


def list_lags(taps: Tensor, positions: Tensor) -> list[tuple[int, Tensor]]:
    """Return each lag, and a column for the tokens from that index on: whether their document has such a token."""
    lags = range(1, min(len(taps), positions.size))
    is_inside = cast(positions.reshape(-1, 1) > mint.arange(len(taps), dtype=positions.dtype), float32)
    return [(lag, is_inside[lag:, lag - 1 : lag]) for lag in lags]
