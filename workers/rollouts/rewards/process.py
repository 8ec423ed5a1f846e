"""Calls of reward functions, with the signature that TRL gives them."""

import runpy
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from workers.common.storage.rollouts import Scores
from workers.data.rollouts import RewardSource


class RewardRequest(msgspec.Struct, frozen=True):
    """The completions of consecutive groups."""

    prompts: list[Any]
    """For each group, its messages or its plain text."""
    columns: list[dict[str, Any]]
    """For each group, the other fields of its record."""
    texts: list[str]
    token_ids: list[list[int]]
    step: int
    """The number of completed steps."""
    steps_total: int


class RewardProcess:
    """Runs a job's reward functions."""

    def __init__(self, sources: Sequence[RewardSource], timeout: float, seed: int) -> None:
        self._functions = [runpy.run_path(str(each.file))[each.function] for each in sources]

    def score(self, request: RewardRequest, poll: Callable[[], None]) -> Scores:
        """Return the rewards. `poll` is polled meanwhile, and may raise to abort."""
        poll()
        results = [each(completions=request.texts, completion_ids=request.token_ids) for each in self._functions]
        return Scores([*map(list, zip(*results, strict=True))])
