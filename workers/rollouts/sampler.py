"""Exact sampling from a partitioned output head, without a cumulative sum or random numbers on the device.

Gumbel-max picks a partition by its probability, a bucket of its tokens, and a token of the bucket. So a row needs
about 2 × sqrt(vocabulary) random numbers per token, and only four numbers per partition leave the device.

Top-p and top-k would need an order of the whole vocabulary, so they are not offered.

Equal weights are a weak test of a sampler, because a small error rarely changes a token. Each batch's record therefore
also has a digest of the sampler's log-probabilities, and `sampler_mismatch` compares them with those of the training
pass.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from workers.kernels.bindings import Kernels
from workers.kernels.series import compute_log
from workers.numerics.state import Array

EXCLUDED = -1e9
"""The logit of the padding that fills the last buckets."""
MIN_EXPONENT = -60
"""Smaller probabilities do not matter, and would be subnormal numbers, which are slow."""


@dataclass(frozen=True, slots=True)
class Noise:
    """Gumbel noise with a row for each sequence. The partitions share it, since their choice is independent."""

    buckets: Array
    tokens: Array
    partitions: Array


@dataclass(frozen=True, slots=True)
class Choices:
    """Each sequence's next token, its log-probability, and the entropy of its distribution."""

    tokens: Array
    log_probabilities: Array
    entropies: Array


class Functions:
    """NumPy's transcendental functions, whose last bits depend on the CPU. Its sums have one order on all CPUs."""

    def exp(self, x: Array) -> Array:
        """Return the exponentials. This may overwrite `x`."""
        return np.exp(x, out=x)

    def log(self, x: Array) -> Array:
        """Return the logarithms."""
        return np.log(x)

    def logsumexp(self, x: Array) -> Array:
        """Return the logsumexp of each row."""
        return np.asarray(np.logaddexp.reduce(x, 1))

    def draw_gumbel(self, generators: Sequence[np.random.Generator], count: int) -> Array:
        """Return a row of Gumbel noise for each generator."""
        return np.array([each.gumbel(size=count) for each in generators])


class KernelFunctions(Functions):
    """The functions of a job on the CPU kernels, which have the same results on every CPU."""

    def __init__(self, kernels: Kernels) -> None:
        self._kernels = kernels

    def exp(self, x: Array) -> Array:
        """Return the float32 exponentials, computed by Muster's CPU kernels."""
        result = np.empty(x.shape, np.float32)
        self._kernels.apply_function("exp", np.ascontiguousarray(x, np.float32), result)
        return result

    def log(self, x: Array) -> Array:
        """Return the float64 logarithms, computed from a series."""
        return compute_log(x)

    def logsumexp(self, x: Array) -> Array:
        """Return the logsumexp that training computes."""
        statistics = self._kernels.softmax(np.array(x, np.float32, order="C"))
        return statistics[0, :]

    def draw_gumbel(self, generators: Sequence[np.random.Generator], count: int) -> Array:
        """Transform the same uniform numbers as NumPy does, without the C library. A zero would give infinity."""
        uniform = np.maximum([each.random(count) for each in generators], 2.0**-53)
        return -compute_log(-compute_log(1 - uniform))


NUMPY = Functions()


def draw_noise(generators: Sequence[np.random.Generator], sizes: Sequence[int], functions: Functions = NUMPY) -> Noise:
    """Return the noise of one token for a head with partitions of these sizes."""
    width = math.isqrt(max(sizes) - 1) + 1
    values = functions.draw_gumbel(generators, 2 * width + len(sizes)).astype(np.float32)
    return Noise(*np.split(values, [width, 2 * width], 1))


def sample_partition(logits: Array, noise: Noise, functions: Functions = NUMPY) -> Array:
    """Return four rows: the sampled index, its logit, the logsumexp, and the logits' mean under their softmax.

    `logits` has one row, or one for each sequence.
    """
    count, width = noise.tokens.shape
    padded = np.full((len(logits), width * width), EXCLUDED, np.float32)
    top = logits.max(1, keepdims=True)
    shifted = np.subtract(logits, top, out=padded[:, : logits.shape[1]])
    weights = functions.exp(np.maximum(shifted, MIN_EXPONENT))
    masses = np.add.reduceat(weights, np.arange(0, logits.shape[1], width), 1)
    totals = masses.sum(1, dtype=np.float64)
    means = np.multiply(weights, shifted, out=weights).sum(1) / totals
    rows = np.arange(count) % len(logits)
    buckets = (functions.log(masses) + noise.buckets[:, : masses.shape[1]]).argmax(1)
    indices = buckets * width + (padded.reshape(-1, width, width)[rows, buckets] + noise.tokens).argmax(1)
    top = top[:, 0]
    logsumexps = functions.log(totals) + top
    return np.array([indices, logits[rows, indices], logsumexps[rows], (means + top)[rows]], np.float32)


def choose_tokens(partitions: Array, noise: Noise, sizes: Sequence[int], functions: Functions = NUMPY) -> Choices:
    """Combine the results of `sample_partition` for all partitions."""
    indices, logits, masses, means = partitions.transpose(1, 2, 0)
    total = functions.logsumexp(masses)
    best = (masses + noise.partitions).argmax(1)
    rows = np.arange(len(best))
    tokens = np.cumsum([0, *sizes])[best] + indices[rows, best].astype(np.int64)
    entropies = total - (functions.exp(masses - total[:, None]) * means).sum(1)
    return Choices(tokens.astype(np.int32), (logits[rows, best] - total).astype(np.float32), entropies)
