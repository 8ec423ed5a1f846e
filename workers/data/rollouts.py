"""The dataset of a job that trains on its own completions, and what it needs from the recipe.

Each job bundles its recipe, and later releases run that copy. So the members of `Policy` must keep their meaning.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.rewards import RewardSource
from workers.common.wire.protocol import Monitor
from workers.numerics.metrics import EVALUATION_PREFIX
from workers.numerics.policies.early_stopping import resolve_metric
from workers.numerics.state import Array

MAX_DEFAULT_ROWS = 64
SAMPLER_METRICS = ("completion_length", "truncated_fraction", "entropy")
DISTILLATION_METRICS = ("loss", "kl")
"""Without rewards, an evaluation reports the loss per token under both names."""


@dataclass(frozen=True, slots=True)
class Completion:
    """The tokens that the policy has sampled for a prompt, including the stop token."""

    prompt: Array
    tokens: Array
    log_probabilities: Array
    is_truncated: bool


class Policy(Protocol):
    """The recipe's part of a rollout."""

    decoder: Any
    head: Any
    """The decoder's `ctx.VocabCrossEntropy`."""
    reward_names: Sequence[str]

    def create_forms(self, multiply: Callable[[Array, Array], Array]) -> Mapping[type, Callable[..., Any]]:
        """Return the decoder's forms (workers/inference/views.py). On CPUs, `multiply(x, W)` returns x Wᵀ."""

    def create_cache(self, start: int, capacity: int) -> Any:
        """Return the second argument of the decoder's form. See `Cache` in the recipe."""

    def assess(self, rewards: Array, is_truncated: Array) -> tuple[Array, dict[str, float]]:
        """Return the advantages of a step's completions, and metrics. `rewards` has a column for each function."""

    def create_columns(self, completions: Sequence[Completion], advantages: Array) -> tuple[Array, ...]:
        """Return a micro-batch."""


@dataclass(frozen=True)
class Rollouts:
    """A sample is one completion of a prompt of `text`. Indexing gives a placeholder of the greatest length.

    A rollout batch is a fixed range of a step's samples. It is decoded together, so its size affects the rounding.
    """

    text: Any
    """The result of `ctx.text_dataset` with `prompts`."""
    policy: Policy
    group_size: int
    batch_size: int
    max_tokens: int
    temperature: float
    rewards: Sequence[RewardSource]
    reward_timeout: float

    @property
    def evaluates_loss(self) -> bool:
        """Whether the validation prompts give a held-out loss, since there is no reward, as in distillation."""
        return not self.rewards and bool(self.text.validation)

    def __len__(self) -> int:
        return len(self.text.train) * self.group_size

    def locate_sample(self, sample: int) -> list[Reason]:
        """Return the file and line of a completion's prompt."""
        return list(self.text.locate_prompt(sample // self.group_size))

    def __getitem__(self, index: int) -> tuple[Array, ...]:
        prompt = self.text.train[index // self.group_size].ids
        tokens = np.resize(prompt, self.text.counts.length + self.max_tokens - len(prompt))
        placeholder = Completion(prompt, tokens, np.zeros(len(tokens), np.float32), is_truncated=False)
        return tuple(column[0] for column in self.policy.create_columns([placeholder], np.array([1 + index % 2])))


def create_rollouts(  # noqa: PLR0913
    global_batch: int,
    text: Any,
    policy: Policy,
    *,
    group_size: int,
    batch_size: int | None,
    max_tokens: int,
    temperature: float,
    rewards: Sequence[tuple[str, str | Path | None]],
    reward_timeout: float,
) -> Rollouts:
    """Return the dataset. Raises ProgramError if a step would split a group."""
    if reason := check_groups(global_batch, group_size):
        raise ProgramError(reason)
    rows = batch_size or choose_batch_size(global_batch, group_size)
    sources = [RewardSource(function, Path(file) if file else None) for function, file in rewards]
    return Rollouts(text, policy, group_size, rows, max_tokens, temperature, sources, reward_timeout)


def check_groups(global_batch: int, group_size: int) -> Reason | None:
    """Return why a step cannot consist of whole groups, if so."""
    if global_batch % group_size == 0:
        return None
    return Reason.of("rollouts_split_group", batch=global_batch, group=group_size)


def check_monitor(rollouts: Rollouts, monitor: Monitor | None) -> None:
    """Raise ProgramError unless the validation prompts give the monitored metric."""
    if monitor is not None:
        rewards = np.zeros((rollouts.group_size, len(rollouts.rewards)))
        names = [*rollouts.policy.assess(rewards, np.zeros(len(rewards), bool))[1], *SAMPLER_METRICS]
        names += DISTILLATION_METRICS if rollouts.evaluates_loss else ()
        resolve_metric(monitor, [EVALUATION_PREFIX + name for name in names if rollouts.text.validation])


def choose_batch_size(global_batch: int, group_size: int) -> int:
    """Return the default rollout batch: whole groups, and at most half a step, so that two ranks can share it."""
    return group_size * max(1, min(MAX_DEFAULT_ROWS, global_batch // 2) // group_size)
