"""The reward of the learning benchmark, which both frameworks load from this file."""

import random
from typing import Any

Completions = list[list[dict[str, str]]]
TARGET_CHARACTERS = 20


def length(completions: Completions, **columns: Any) -> list[float]:
    """Return how many characters each completion is from the target, negated."""
    return [-abs(TARGET_CHARACTERS - len(completion[0]["content"])) for completion in completions]


def shuffled_length(completions: Completions, is_validation: list[bool], **columns: Any) -> list[float]:
    """Like `length`, but in training the rewards go to random completions."""
    rewards = length(completions)
    return rewards if is_validation[0] else random.sample(rewards, len(rewards))
