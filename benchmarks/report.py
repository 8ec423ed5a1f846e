"""Benchmark output: a table, each goal as met or missed, and one JSON line that includes the hardware."""

import argparse
import json
import os
import platform
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

Json = dict[str, Any]
RESULTS = Path(__file__).parent / "results"


def create_parser(description: str | None) -> argparse.ArgumentParser:
    """Create a parser with the options shared by all benchmarks."""
    parser = argparse.ArgumentParser(description=description, allow_abbrev=False)  # reports look for them in sys.argv
    parser.add_argument("--check", action="store_true", help="exit 1 when a stated goal is missed")
    parser.add_argument("--full", action="store_true", help="run the full number of repetitions")
    parser.add_argument("--record", action="store_true", help="store the result in benchmarks/results")
    return parser


def options(description: str | None) -> argparse.Namespace:
    """Parse the options shared by all benchmarks."""
    return create_parser(description).parse_args()


def format_cell(value: object) -> str:
    """Format a table cell. Floats get three significant digits, or all of their integer digits."""
    if not isinstance(value, float):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 999.5 else f"{value:.3g}"


def record_result(result: Json) -> None:
    """Replace a benchmark's stored result."""
    RESULTS.mkdir(exist_ok=True)
    fields = ",\n".join(f' "{key}": {json.dumps(value, ensure_ascii=False)}' for key, value in result.items())
    (RESULTS / f"{result['benchmark']}.json").write_text(f"{{\n{fields}\n}}\n", encoding="utf-8")


def median(values: Sequence[float]) -> float:
    """Return the median."""
    return statistics.median(values)


def p95(values: Sequence[float]) -> float:
    """Return the 95th percentile, which is the maximum for 20 values or fewer."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(0.95 * len(ordered)))]


def machine() -> Json:
    """Describe the hardware and its current load."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")), "unknown")
    load = [round(value, 2) for value in os.getloadavg()]
    return {"cpu": model, "cores": os.cpu_count(), "python": platform.python_version(), "load": load}


def describe_run() -> Json:
    """Describe when, where and on which revision the benchmark ran."""
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"]
    revision = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    date = datetime.now(UTC).date().isoformat()
    run = {"date": date, "revision": revision, "full": "--full" in sys.argv}
    return run | {"machine": machine(), "mindspore": version("mindspore")}


@dataclass
class Report:
    """A benchmark's results and goals."""

    name: str
    columns: tuple[str, ...]
    rows: list[tuple[str, ...]] = field(default_factory=list)
    figures: Json = field(default_factory=dict)
    goals: list[tuple[str, bool, str]] = field(default_factory=list)
    comparisons: list[Json] = field(default_factory=list)

    def row(self, *cells: object) -> None:
        """Add a row, and print it immediately in case the run is interrupted."""
        self.rows.append(tuple(map(format_cell, cells)))
        sys.stderr.write("  ".join(self.rows[-1]) + "\n")

    def goal(self, text: str, value: float | str, is_met: bool) -> None:
        """Record a goal and the measured value."""
        self.goals.append((text, bool(is_met), format_cell(value)))

    def compare(self, measurement: str, unit: str, muster: float, peers: dict[str, float]) -> None:
        """Record Muster's cost and its peers' costs by name. Lower is better."""
        self.comparisons.append({"measurement": measurement, "unit": unit, "muster": muster, "peers": peers})

    def end(self, is_checked: bool) -> int:
        """Print the report, and store it with --record. Return exit code 1 if `is_checked` and a goal was missed."""
        table = Table(title=self.name, title_justify="left")
        for column in self.columns:
            table.add_column(column)
        for row in self.rows:
            table.add_row(*row)
        console = Console(width=160)
        console.print(table)
        for text, is_met, value in self.goals:
            console.print(f"{'met   ' if is_met else 'MISSED'}  {text}: {value}", markup=False, highlight=False)
        goals = [{"goal": text, "met": is_met, "found": value} for text, is_met, value in self.goals]
        line = {"benchmark": self.name, **describe_run(), "columns": self.columns, "rows": self.rows}
        line |= {"figures": self.figures, "goals": goals, "comparisons": self.comparisons}
        sys.stdout.write(json.dumps(line) + "\n")
        if "--record" in sys.argv:
            record_result(line)
        missed = [goal for goal in goals if not goal["met"]]
        if is_checked and missed:
            sys.stdout.write("".join(f"missed: {goal['goal']}: {goal['found']}\n" for goal in missed))
            return 1
        return 0
