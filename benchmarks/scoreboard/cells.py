"""The text of a row's cells, for the terminal and for the published tables."""

from dataclasses import dataclass

from benchmarks.repeats import estimate_uncertainty
from benchmarks.report import format_cell, format_runs
from benchmarks.scoreboard.model import Ratio, Result, Row
from benchmarks.scoreboard.verdict import Status, judge_row


@dataclass(frozen=True, slots=True)
class Cells:
    """A formatted row. A crashed or wrong row has no figures."""

    goal: str
    status: str
    muster: str = "-"
    reference: str = "-"
    ratio: str = "-"


def format_goal(row: Row) -> str:
    """Format a goal, such as "≤0.5 s" or "≤1×"."""
    sign = "≥" if row.is_higher_better else "≤"
    return f"{sign}{row.goal.factor:g}×" if isinstance(row.goal, Ratio) else f"{sign}{row.goal:g} {row.unit}"


def format_cells(row: Row, result: Result) -> Cells:
    """Format the medians with their ranges, their ratio, and the distance to a missed goal."""
    verdict = judge_row(row, result)
    found = verdict.comparison
    if found is None:
        return Cells(format_goal(row), verdict.status)
    distance_unit = "points" if row.unit == "%" else row.unit
    distance = f" by {format_cell(abs(found.value - found.goal))} {distance_unit}"
    references = result.references[found.reference_name]
    uncertainty = estimate_uncertainty(result.muster, references) if row.tolerance else 0
    instability = f"; unstable after {len(references)} rounds" if uncertainty > row.tolerance else ""
    margin = f" ±{100 * uncertainty:.1f} %" if row.tolerance else ""
    return Cells(
        goal=format_goal(row),
        status=verdict.status + (distance if verdict.status is Status.MISSED else "") + instability,
        muster=format_runs(result.muster, row.unit),
        reference=f"{format_runs(references, row.unit)}, {found.reference_name}",
        ratio=f"{found.value / found.reference:.2f}×{margin}" if found.reference > 0 else "-",
    )
