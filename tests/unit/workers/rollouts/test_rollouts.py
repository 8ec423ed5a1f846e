"""The parts of rollouts that need no model: the sampler, the token loop, the advantages and the order of groups."""

from types import SimpleNamespace

import numpy as np
import pytest

from tests.unit.workers.rollouts.token_frequencies import MIN_P_VALUE, compare_frequencies, sample_rows
from workers.common.errors import ProgramError
from workers.data.rollouts import choose_batch_size, create_rollouts
from workers.kernels.bindings import Kernels
from workers.kernels.library import load_library
from workers.numerics.sampling import Sampling
from workers.recipes.finetune.objectives.advantages import assess_rewards
from workers.recipes.finetune.objectives.on_policy import list_lengths
from workers.recipes.finetune.parsing import read_params
from workers.rollouts.decoding import decode_batch
from workers.rollouts.sampler import Choices, KernelFunctions

GRPO = {"objective": "grpo", "model": "m", "data": "d", "reward": ["a.py:f", "b.py:f"], "group_size": 3}
STOP = 9


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [[37], [18, 19], [1, 30, 6]], ids=str)
def test_sampled_frequencies_follow_the_softmax(sizes):
    logits = np.random.default_rng(0).standard_normal(37, np.float32) * 1.5 + 300
    assert compare_frequencies(logits, sizes, 5000) > MIN_P_VALUE


def test_each_row_gets_its_own_log_probability_and_entropy_and_never_an_impossible_token():
    logits = np.random.default_rng(1).standard_normal((200, 50), np.float32) * 3
    logits[:, 10:] -= 200
    choices = sample_rows(logits, [25, 25], 200)
    expected = logits - np.logaddexp.reduce(logits.astype(np.float64), 1, keepdims=True)
    assert choices.tokens.max() < 10
    np.testing.assert_allclose(choices.log_probabilities, expected[np.arange(200), choices.tokens], atol=2e-6)
    np.testing.assert_allclose(choices.entropies, -(np.exp(expected) * expected).sum(1), atol=1e-5)


@pytest.mark.parametrize("sizes", [[50], [1, 30, 19]], ids=str)
def test_the_functions_of_the_kernels_sample_what_those_of_numpy_do(sizes):
    logits = np.random.default_rng(1).standard_normal((200, 50), np.float32) * 3
    logits[:, 5:20] -= 50  # whole buckets get a mass of zero
    found = sample_rows(logits, sizes, 200, KernelFunctions(Kernels(load_library())))
    expected = sample_rows(logits, sizes, 200)
    np.testing.assert_array_equal(found.tokens, expected.tokens)
    np.testing.assert_allclose(found.log_probabilities, expected.log_probabilities, atol=2e-6)
    np.testing.assert_allclose(found.entropies, expected.entropies, atol=1e-5)


class SumCache:
    """Keeps the sum of each sequence's tokens."""

    def __init__(self, start, capacity):
        self.sums = np.zeros(1, int)

    def gather(self, others, rows):
        self.sums = np.concatenate([each.sums for each in (self, *others)])[rows]


def sample_from_sum(ids, cache, generators):
    cache.sums += ids.sum(1)
    tokens = (cache.sums + [each.integers(10) for each in generators]) % 10
    return Choices(tokens, -tokens.astype(np.float32), np.ones(len(tokens)))


def test_a_completion_depends_only_on_its_prompt_and_its_seed():
    policy = SimpleNamespace(create_cache=SumCache)
    rollouts = SimpleNamespace(group_size=8, max_tokens=12, policy=policy, text=SimpleNamespace(stop_tokens=(STOP,)))
    prompts = [np.arange(600), np.array([3])]
    batch = decode_batch(rollouts, prompts, [(7, row) for row in range(16)], sample_from_sum)
    for row, found in enumerate(batch.completions):
        rng = np.random.default_rng((7, row))
        tokens = []
        while len(tokens) < 12 and STOP not in tokens:
            tokens.append((prompts[row // 8].sum() + sum(tokens) + rng.integers(10)) % 10)
        assert (found.tokens.tolist(), found.is_truncated) == (tokens, tokens[-1] != STOP)
        assert (-found.log_probabilities).tolist() == tokens
    assert {each.is_truncated for each in batch.completions} == {True, False}
    assert batch.entropy == sum(len(each.tokens) for each in batch.completions)


def test_missing_rewards_count_neither_in_their_group_nor_in_the_metrics():
    nan = np.nan
    rewards = np.array([[1, nan], [0, 1], [nan, nan], [5, 5], [nan, nan], [nan, nan], *[[0.1, 0]] * 3])
    params = read_params(GRPO | {"reward_weights": "1,3"})
    advantages, metrics = assess_rewards(rewards, params)
    np.testing.assert_allclose(advantages, np.array([-1, 1, 0, 0, 0, 0, 0, 0, 0]) / (2**0.5 + 1e-4), atol=0)
    unscaled, _ = assess_rewards(rewards, read_params(GRPO | {"reward_weights": "1,3", "scale_rewards": "none"}))
    assert unscaled.tolist() == [-1, 1, 0, 0, 0, 0, 0, 0, 0]
    expected = {"reward": 24.3 / 6, "rewards/f_1": 6.3 / 6, "rewards/f_2": 6 / 5, "frac_reward_zero_std": 2 / 3}
    assert metrics == pytest.approx(expected | {"reward_std": np.std([1, 3, 20, 0.1, 0.1, 0.1], ddof=1)})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"reward": None}, "params.reward is not set"),
        ({"group_size": 1}, "params.group_size is 1; expected at least 2"),
        ({"reward_weights": "1"}, "one number for each of 2 rewards"),
        ({"reward_weights": "1,nan"}, "expected numbers"),
        ({"rollout_batch_size": 4}, "a multiple of the group size, 3"),
        ({"objective": "sft"}, "params.objective is 'sft'; expected 'grpo'"),
    ],
)
def test_invalid_options_are_refused(changes, message):
    with pytest.raises(ValueError, match=message):
        read_params(GRPO | changes)


def test_a_step_has_whole_groups_and_an_epoch_has_each_prompt_once():
    sampling = Sampling(**Sampling(7 * 3, 3, 2, seed=1, group_size=3).to_json())
    steps = [np.concatenate([sampling.ids(step, at) for at in range(3)]) for step in range(8)]
    assert [len(each) for each in steps] == [sampling.count_samples(step) for step in range(8)] == [6, 6, 6, 3] * 2
    assert all(np.array_equal(ids, sampling.list_step_ids(step)) for step, ids in enumerate(steps))
    first, second = np.concatenate(steps).reshape(2, 7, 3)
    assert (first // 3 == first[:, :1] // 3).all()
    assert sorted(first.flat) == sorted(second.flat) == [*range(21)]
    assert not np.array_equal(first, second)
    assert "group_size" not in Sampling(7, 3, 2, seed=1).to_json(), "earlier releases reject it"


def test_a_batch_that_splits_a_group_is_refused():
    options = {"batch_size": None, "max_tokens": 1, "temperature": 1.0, "rewards": [], "reward_timeout": 1.0}
    with pytest.raises(ProgramError, match=r"global batch size is 12.*multiple of the group size, 8"):
        create_rollouts(12, None, None, group_size=8, **options)


def test_default_rollout_batches_and_padded_lengths():
    assert [choose_batch_size(*each) for each in ((32, 8), (8, 8), (4096, 6), (1024, 128))] == [16, 8, 60, 128]
    assert list_lengths(203) == [72, 96, 120, 160, 208]
