"""The status of a row, as a pure function of its declaration and its raw figures."""

import math
from dataclasses import dataclass
from enum import StrEnum
from statistics import median

from benchmarks.scoreboard.model import Ratio, Result, Row


class Status(StrEnum):
    """The outcome of a row."""

    MET = "met"
    MISSED = "missed"
    REGRESSED = "regressed"
    WRONG = "wrong result"
    CRASHED = "crashed"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The medians of Muster and its strongest reference, with the goal and the limit in the row's unit."""

    value: float
    reference_name: str
    reference: float
    goal: float
    limit: float


@dataclass(frozen=True, slots=True)
class Verdict:
    """A row's status, and the reason if it fails the run. A crashed or wrong row has no comparison."""

    status: Status
    reason: str = ""
    comparison: Comparison | None = None

    @property
    def is_failure(self) -> bool:
        """Whether the row fails the run. A missed goal does not."""
        return self.status not in (Status.MET, Status.MISSED)


def find_invalid_figures(result: Result) -> str:
    """Return why a result's figures cannot be compared, or "" if they can."""
    if not result.references:
        return "the result has no reference"
    for name, figures in [("Muster", result.muster), *result.references.items()]:
        if not figures or not all(map(math.isfinite, figures)):
            return f"the figures of {name} are missing or not finite: {list(figures)}"
    return ""


def compare_medians(row: Row, result: Result) -> Comparison:
    """Select the strongest reference, and derive the goal and the limit from it."""
    medians = {name: median(figures) for name, figures in result.references.items()}
    name = sorted(medians, key=medians.__getitem__, reverse=row.is_higher_better)[0]
    # A delay is a difference of two times, so noise can make it negative.
    base = max(0.0, medians[name])
    goal = row.goal.factor * base if isinstance(row.goal, Ratio) else row.goal
    limit = row.limit.factor * base + (-row.noise if row.is_higher_better else row.noise)
    return Comparison(median(result.muster), name, medians[name], goal, limit)


def is_worse(row: Row, value: float, other: float) -> bool:
    """Return whether a value is worse than another, in the row's direction."""
    return value < other if row.is_higher_better else value > other


def judge_row(row: Row, result: Result) -> Verdict:
    """Return a row's verdict. A regression fails the run even if the goal is still met."""
    if result.crash:
        return Verdict(Status.CRASHED, result.crash)
    if reason := result.wrong or find_invalid_figures(result):
        return Verdict(Status.WRONG, reason)
    found = compare_medians(row, result)
    if is_worse(row, found.value, found.limit):
        reason = f"{found.value:.4g} {row.unit} is worse than the limit of {found.limit:.4g} {row.unit}"
        return Verdict(Status.REGRESSED, reason, found)
    return Verdict(Status.MISSED if is_worse(row, found.value, found.goal) else Status.MET, comparison=found)
