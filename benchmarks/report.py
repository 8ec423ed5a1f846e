"""Formatting of figures and Markdown tables, for the scoreboard and the studies."""

from collections.abc import Iterable, Sequence
from statistics import median
from typing import Any

from benchmarks.origin import describe_origin, format_origin

Json = dict[str, Any]


def format_cell(value: object) -> str:
    """Format a table cell. Floats get three significant digits, or all of their integer digits."""
    if not isinstance(value, float):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 999.5 else f"{value:.3g}"


def format_runs(runs: Sequence[float], unit: str = "") -> str:
    """Format the median of repeated runs, and their range if there are several."""
    middle = f"{format_cell(float(median(runs)))} {unit}".strip()
    return f"{middle} ({format_cell(float(min(runs)))}–{format_cell(float(max(runs)))})" if len(runs) > 1 else middle


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a study's table as Markdown, with the commit, date and CPU that its decision page must name."""
    print(f"\n{title}. {format_origin(describe_origin())}.\n\n{render_table(columns, [])}", flush=True)
    for row in rows:
        print(render_line(row), flush=True)


def render_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Render a Markdown table."""
    return "\n".join([render_line(columns), "|---" * len(columns) + "|", *map(render_line, rows)])


def render_line(cells: Sequence[object]) -> str:
    """Render one line of a Markdown table."""
    escaped = (" ".join(format_cell(cell).split()).replace("|", "\\|") for cell in cells)
    return f"| {' | '.join(escaped)} |"
