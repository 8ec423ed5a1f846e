"""Detection of rewards that fail, are missing or never differ.

The decisions are pure functions of a step's scores and of a checkpointed history, so failures and rescales change none.

A job without any advantage fails. Its gradients are zero, so it would otherwise succeed without learning.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import numpy as np

from workers.common.messages.reason import Reason
from workers.common.rewards import Scores
from workers.numerics.state import Array

WINDOW_STEPS = 10
MANY_DROPPED = 0.1
"""A job warns once failures have dropped this fraction of a window's completions."""
MAX_DROPPED = 0.5
"""A job fails at this fraction, in a step that reaches it too. So a branch with a corrected function continues."""
MAX_UNSCORED_STEPS = 5


class RewardHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    """What earlier steps contribute to the decisions."""

    dropped: tuple[float, ...] = ()
    """For each step of the window, the fraction of its completions that failures have kept out of training."""
    unscored_steps: tuple[int, ...] = ()
    """For each function, the consecutive steps in which it has returned only None."""
    flat_steps: int = 0
    """The consecutive steps whose advantages were all zero."""


@dataclass(frozen=True, slots=True)
class RewardTable:
    """The rewards of a step or an evaluation. The arrays have a row per completion and a column per function."""

    values: Array
    """NaN stands for None and for a failure."""
    is_lost: Array
    weights: Array
    error: Reason | None
    """A failure of the batch that has the most."""

    @property
    def is_dropped(self) -> Array:
        """Whether each completion lacks a term of its sum. Counting that as 0 could make it the best of its group."""
        return np.asarray(self.is_lost[:, self.weights != 0].any(axis=1))

    def mask_dropped(self) -> Array:
        """Return the values without any for dropped completions, which then have no part in their groups."""
        return np.where(self.is_dropped[:, None], np.nan, self.values)


def tabulate_rewards(batches: Sequence[Scores], weights: Sequence[float]) -> RewardTable:
    """Return the rewards of consecutive batches."""
    values = np.array([row for each in batches for row in each.rewards], np.float64)
    is_lost = np.zeros(values.shape, bool)
    offset = 0
    for batch in batches:
        for row, function in batch.lost:
            is_lost[offset + row, function] = True
        offset += len(batch.rewards)
    worst = max(batches, key=lambda each: each.failures)
    error = Reason(worst.error, worst.error_parts) if worst.error else None
    return RewardTable(values, is_lost, np.array(weights), error)


def add_rewards(history: RewardHistory, table: RewardTable, advantages: Array) -> RewardHistory:
    """Return the history after a step."""
    are_unscored = (np.isnan(table.values) & ~table.is_lost).all(axis=0)
    earlier = dict(enumerate(history.unscored_steps))  # a branch may have more functions
    return RewardHistory(
        dropped=(*history.dropped, float(table.is_dropped.mean()))[-WINDOW_STEPS:],
        unscored_steps=tuple(earlier.get(index, 0) + 1 if each else 0 for index, each in enumerate(are_unscored)),
        flat_steps=0 if advantages.any() else history.flat_steps + 1,
    )


def describe_dropped(history: RewardHistory, table: RewardTable, steps_total: int, limit: float) -> Reason | None:
    """Return how many completions were dropped and why, if both the window and its last step reach a fraction."""
    dropped = math.fsum(history.dropped)
    if history.dropped[-1] < limit or dropped < limit * min(WINDOW_STEPS, steps_total):
        return None
    steps = len(history.dropped)
    return Reason.of("rollouts_dropped", percent=round(100 * dropped / steps), steps=steps, why=table.error)


def has_no_signal(history: RewardHistory, step: int, start_step: int, steps_total: int) -> bool:
    """Return whether a job fails because neither it nor the job that it resumes has ever had an advantage."""
    is_due = step - start_step >= WINDOW_STEPS or step == steps_total
    return is_due and history.flat_steps >= step


def list_unscored(history: RewardHistory, steps_total: int) -> list[int]:
    """Return the functions that have returned only None for long enough to warn."""
    limit = min(MAX_UNSCORED_STEPS, steps_total)
    return [index for index, steps in enumerate(history.unscored_steps) if steps >= limit]


def list_winning_nones(table: RewardTable, group_size: int) -> list[int]:
    """Return the functions whose None, which adds 0 as in TRL, beats all the values that they gave in a group."""
    terms = (table.mask_dropped() * table.weights).reshape(-1, group_size, len(table.weights))
    is_none = np.isnan(terms)
    adds_zero = is_none & ~is_none.all(axis=2, keepdims=True)
    wins = adds_zero.any(axis=1) & (np.fmax.reduce(terms, axis=1) < 0)
    return [*map(int, np.flatnonzero(wins.any(axis=0)))]
