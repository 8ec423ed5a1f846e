"""Exact sampling from a partitioned output head, without a cumulative sum or random numbers on the device.

Gumbel-max picks a partition by its probability, a bucket of its tokens, and a token of the bucket. So a row needs
about 2 × sqrt(vocabulary) random numbers per token, and only four numbers per partition leave the device.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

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


def draw_noise(generators: Sequence[np.random.Generator], sizes: Sequence[int]) -> Noise:
    """Return the noise of one token for a head with partitions of these sizes."""
    width = math.isqrt(max(sizes) - 1) + 1
    values = np.array([each.gumbel(size=2 * width + len(sizes)) for each in generators], np.float32)
    return Noise(*np.split(values, [width, 2 * width], 1))


def sample_partition(logits: Array, noise: Noise) -> Array:
    """Return four rows: the sampled index, its logit, the logsumexp, and the logits' mean under their softmax.

    `logits` has one row, or one for each sequence.
    """
    count, width = noise.tokens.shape
    padded = np.full((len(logits), width * width), EXCLUDED, np.float32)
    top = logits.max(1, keepdims=True)
    shifted = np.subtract(logits, top, out=padded[:, : logits.shape[1]])
    weights = np.maximum(shifted, MIN_EXPONENT)
    np.exp(weights, out=weights)
    masses = np.add.reduceat(weights, np.arange(0, logits.shape[1], width), 1)
    totals = masses.sum(1, dtype=np.float64)
    means = np.multiply(weights, shifted, out=weights).sum(1) / totals
    rows = np.arange(count) % len(logits)
    buckets = (np.log(masses) + noise.buckets[:, : masses.shape[1]]).argmax(1)
    indices = buckets * width + (padded.reshape(-1, width, width)[rows, buckets] + noise.tokens).argmax(1)
    top = top[:, 0]
    return np.array([indices, logits[rows, indices], (np.log(totals) + top)[rows], (means + top)[rows]], np.float32)


def choose_tokens(partitions: Array, noise: Noise, sizes: Sequence[int]) -> Choices:
    """Combine the results of `sample_partition` for all partitions."""
    indices, logits, masses, means = partitions.transpose(1, 2, 0)
    total = np.logaddexp.reduce(masses, 1)
    best = (masses + noise.partitions).argmax(1)
    rows = np.arange(len(best))
    tokens = np.cumsum([0, *sizes])[best] + indices[rows, best].astype(np.int64)
    entropies = total - (np.exp(masses - total[:, None]) * means).sum(1)
    return Choices(tokens.astype(np.int32), (logits[rows, best] - total).astype(np.float32), entropies)
