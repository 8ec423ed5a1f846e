"""A chi-squared test of the sampler against the softmax."""

from collections.abc import Sequence

import numpy as np
from scipy.special import softmax
from scipy.stats import chisquare

from workers.numerics.state import Array
from workers.rollouts.sampler import NUMPY, Choices, Functions, choose_tokens, draw_noise, sample_partition

MIN_P_VALUE = 1e-3
MIN_EXPECTED = 10
"""Tokens with fewer expected draws are pooled."""


def sample_rows(logits: Array, sizes: Sequence[int], count: int, functions: Functions = NUMPY) -> Choices:
    """Sample `count` tokens from a head with partitions of these sizes, each with the seed of another sample."""
    noise = draw_noise([np.random.default_rng((0, 1, sample)) for sample in range(count)], sizes, functions)
    results = [sample_partition(part, noise, functions) for part in np.split(logits, np.cumsum(sizes)[:-1], 1)]
    return choose_tokens(np.array(results, np.float64), noise, sizes, functions)


def compare_frequencies(logits: Array, sizes: Sequence[int], count: int) -> float:
    """Return the p-value of the frequencies of tokens that are sampled from one row of logits."""
    found = np.bincount(sample_rows(logits[None], sizes, count).tokens, minlength=len(logits))
    expected = count * softmax(logits.astype(np.float64))
    classes = np.where(expected < MIN_EXPECTED, len(logits), np.arange(len(logits)))
    _, indices = np.unique(classes, return_inverse=True)
    return float(chisquare(np.bincount(indices, found), np.bincount(indices, expected)).pvalue)
