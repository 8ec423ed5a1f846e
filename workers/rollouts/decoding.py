"""Rollout batches, and their token loop. A batch's shapes and noise depend on nothing outside it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.data.rollouts import Completion, Rollouts
from workers.numerics.state import Array
from workers.rollouts.sampler import Choices

PREFILL_CHUNK = 256
"""Prompt tokens per pass, which bounds the memory of the attention scores."""
MIN_OPEN_SHARE = 0.75
"""Finished sequences leave the batch once fewer than this share are open, because that copies the cache."""
SampleNext = Callable[[Array, Any, Sequence[np.random.Generator]], Choices]
"""Runs the tokens (sequences, count) with a cache, and samples once for each generator."""


@dataclass(frozen=True, slots=True)
class DecodedBatch:
    """The completions of consecutive groups, and the sum of their tokens' entropies."""

    completions: Sequence[Completion]
    entropy: float


@dataclass(frozen=True, slots=True)
class Round:
    """The prompts of a step or an evaluation. Sample `n` is a completion of `prompts[n // group_size]`."""

    step: int | None
    """The index of the step. None in an evaluation, so that all evaluations have the same noise."""
    prompts: Sequence[int]


@dataclass(frozen=True, slots=True)
class Assessment:
    """The advantages of all samples of a step, and its metrics."""

    step: int
    advantages: Array
    metrics: Mapping[str, float]


def select_prompts(rollouts: Rollouts, prompts: Round, number: int) -> Sequence[int]:
    """Return the indices of a rollout batch's prompts."""
    groups = rollouts.batch_size // rollouts.group_size
    return prompts.prompts[number * groups : (number + 1) * groups]


def decode_batch(
    rollouts: Rollouts, prompts: Sequence[Array], seeds: Sequence[Sequence[int]], sample_next: SampleNext
) -> DecodedBatch:
    """Sample a group of completions for each prompt. `seeds` has an entry for each completion."""
    generators = [np.random.default_rng(seed) for seed in seeds]
    cache, choices = _prefill(rollouts, prompts, generators, sample_next)
    tokens = np.zeros((len(seeds), rollouts.max_tokens), np.int32)
    log_probabilities = np.zeros(tokens.shape, np.float32)
    lengths = np.zeros(len(seeds), np.int64)
    is_open = np.ones(len(seeds), bool)
    rows = np.arange(len(seeds))
    entropy = 0.0
    for column in range(rollouts.max_tokens):
        if column:
            choices = sample_next(tokens[rows, column - 1, None], cache, [generators[row] for row in rows])
        tokens[rows, column] = choices.tokens
        log_probabilities[rows, column] = choices.log_probabilities
        entropy += float(choices.entropies[is_open[rows]].sum())
        lengths += is_open
        is_open[rows] &= ~np.isin(choices.tokens, rollouts.text.stop_tokens)
        if not is_open.any():
            break
        if is_open.sum() <= MIN_OPEN_SHARE * len(rows):
            cache.gather((), np.flatnonzero(is_open[rows]))
            rows = np.flatnonzero(is_open)
    completions = [
        Completion(prompts[row // rollouts.group_size], tokens[row, :end], log_probabilities[row, :end], is_truncated)
        for row, (end, is_truncated) in enumerate(zip(lengths, is_open.tolist(), strict=True))
    ]
    return DecodedBatch(completions, entropy)


def _prefill(
    rollouts: Rollouts, prompts: Sequence[Array], generators: Sequence[np.random.Generator], sample_next: SampleNext
) -> tuple[Any, Choices]:
    """Run each prompt once, without padding. Return the cache of all completions, and their first tokens."""
    size = rollouts.group_size
    longest = max(map(len, prompts))
    caches = [rollouts.policy.create_cache(longest - len(each), longest + rollouts.max_tokens) for each in prompts]
    firsts = []
    for index, (prompt, cache) in enumerate(zip(prompts, caches, strict=True)):
        *earlier, last = np.split(prompt[None], range(PREFILL_CHUNK, len(prompt), PREFILL_CHUNK), 1)
        for chunk in earlier:
            sample_next(chunk, cache, [np.random.default_rng(0)])
        firsts.append(sample_next(last, cache, generators[index * size :][:size]))
    caches[0].gather(caches[1:], np.arange(len(prompts)).repeat(size))
    columns = zip(*((each.tokens, each.log_probabilities, each.entropies) for each in firsts), strict=True)
    return caches[0], Choices(*map(np.concatenate, columns))
