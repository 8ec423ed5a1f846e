"""A study's output: Markdown tables, printed row by row so that an interrupted run keeps its figures."""

from benchmarks.origin import describe_origin, format_origin
from benchmarks.report import render_line, render_table


def print_header(*columns: str) -> None:
    """Start a table, below the commit and the CPU that its decision page must name."""
    print(f"\n{format_origin(describe_origin())}:\n\n{render_table(columns, [])}", flush=True)


def print_row(*cells: object) -> None:
    """Add a row to the table."""
    print(render_line(cells), flush=True)
