"""The arguments and results of reward functions. The light client also uses them, so they need no library."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class RewardSource:
    """A function in a file, or a built-in one if there is no file."""

    function: str
    file: Path | None = None

    @property
    def label(self) -> str:
        """The name in messages."""
        return self.function if self.file is None else f"{self.file.name}:{self.function}"


@dataclass(frozen=True, slots=True)
class RewardRequest:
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
    epoch: float = 0.0
    open_groups: Collection[int] = ()
    """The groups whose prompt ends with `<think>`."""
    answer_columns: Sequence[str | None] = ()
    """For each group, the column of its expected answer, if the dataset has chosen one."""
    is_first: bool = True
    """Whether training begins with this batch. A wrong signature or result then fails at once, without retries."""


@dataclass(frozen=True, slots=True)
class Scores:
    """What the reward functions have returned for a rollout batch. Files keep it, so fields may only be added."""

    rewards: list[list[float | None]]
    """For each completion, the reward of each function."""
    failures: int = 0
    """The rewards that are None because of an exception, a crash, a timeout or an invalid value."""
    error: str = ""
    """The first failure of the function that has lost the most rewards."""
    metrics: dict[str, float] = field(default_factory=dict)
    """The means of the values that the functions have passed to `log_metric`."""
    error_parts: dict[str, Any] | None = None
    """The message code and the arguments of `error`, from which it can be translated."""
    failed_function: int | None = None
    """The index of the function that `error` is about."""
    lost: list[tuple[int, int]] = field(default_factory=list)
    """The completion and the function of each failure. Records of 0.5.0 lack it, so they replay as they trained."""
