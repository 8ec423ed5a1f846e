"""Benchmark output: a table, the status of each goal, regressions, and one JSON line that includes the hardware."""

import argparse
import json
import os
import platform
import re
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.origin import describe_origin, format_origin
from benchmarks.verdict import Json as Json
from benchmarks.verdict import describe_setup, find_regressions, judge_goal, list_costs, read_baselines, update_baseline
from workers.compute.device.cpu import cpu_model, numeric_cpu

RESULTS = Path(__file__).parent / "results"
SHARED_OPTIONS = {
    "--check": "exit 1 when a kept goal is missed or a cost has regressed",
    "--full": "run the full number of repetitions",
    "--record": "store the result in benchmarks/results",
    "--accept": "store the result, and make it the baseline even if it has regressed",
}
THRESHOLD = re.compile(r"(at most|at least|within|above|≤) [\d.,]+")
"""The part of a goal's text that can change between runs of the same measurement."""
Runs = float | Sequence[float]
"""One figure, or that of each repeated run."""


def create_parser(description: str | None) -> argparse.ArgumentParser:
    """Create a parser with the options shared by all benchmarks."""
    parser = argparse.ArgumentParser(description=description, allow_abbrev=False)  # reports look for them in sys.argv
    for name, text in SHARED_OPTIONS.items():
        parser.add_argument(name, action="store_true", help=text)
    return parser


def options(description: str | None) -> argparse.Namespace:
    """Parse the options shared by all benchmarks."""
    return create_parser(description).parse_args()


def format_cell(value: object) -> str:
    """Format a table cell. Floats get three significant digits, or all of their integer digits."""
    if not isinstance(value, float):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 999.5 else f"{value:.3g}"


def format_runs(runs: Sequence[float], unit: str = "") -> str:
    """Format the median of repeated runs, and their range if there are several."""
    middle = f"{format_cell(float(median(runs)))} {unit}".strip()
    return f"{middle} ({format_cell(float(min(runs)))}–{format_cell(float(max(runs)))})" if len(runs) > 1 else middle


def read_method(benchmark: str) -> str:
    """Return the docstring of a benchmark's module without importing it, or "" if there is no such module."""
    path = Path(__file__).with_name(f"{benchmark}.py")
    return path.read_text("utf-8").split('"""')[1].strip() if path.exists() else ""


def load_result(benchmark: str) -> Json | None:
    """Return a benchmark's stored result, if it has one."""
    path = RESULTS / f"{benchmark}.json"
    return json.loads(path.read_bytes()) if path.exists() else None


def list_runs(result: Json) -> list[Json]:
    """Return a result's latest run, and then what it keeps of earlier ones."""
    return [result, *result.get("earlier", ())]


def drop_remeasured(run: Json, latest: Json) -> Json:
    """Return an earlier run without the rows, goals, comparisons and regressions that the latest run replaces."""
    names: dict[str, Callable[[Any], str]] = {
        "rows": lambda row: row[0],
        "goals": lambda goal: THRESHOLD.sub("", goal["goal"]),
        "comparisons": lambda comparison: comparison["measurement"],
    }
    kept = {key: value for key, value in run.items() if key not in ("earlier", "baselines")}
    for key, name in names.items():
        replaced = set(map(name, latest.get(key, ())))
        kept[key] = [item for item in run.get(key, ()) if name(item) not in replaced]
    costs = tuple(f"{name}: " for name, _ in list_costs(latest))
    return kept | {"regressions": [text for text in run.get("regressions", ()) if not text.startswith(costs)]}


def keep_earlier_runs(result: Json, recorded: Json | None) -> Json:
    """Return a run of some sections together with the recorded figures of the others. A whole run replaces all."""
    is_partial = any(word.partition("=")[0] == "--only" for word in result.get("arguments", ()))
    if recorded is None or not is_partial:
        return result
    earlier = (drop_remeasured(run, result) for run in list_runs(recorded))
    return result | {"earlier": [run for run in earlier if run["rows"] or run["goals"] or run["comparisons"]]}


def judge_result(result: Json, is_accepted: bool = False) -> Json:
    """Return a new result with its regressions against the stored baseline, and with the updated baselines."""
    recorded = load_result(result["benchmark"])
    baselines = read_baselines(recorded)
    setup = describe_setup(result)
    regressions = [] if is_accepted else find_regressions(result, baselines.get(setup, {}))
    baselines[setup] = update_baseline(result, baselines.get(setup, {}), is_accepted)
    stored = {key: {name: asdict(cost) for name, cost in costs.items()} for key, costs in baselines.items()}
    return keep_earlier_runs(result, recorded) | {"regressions": regressions, "baselines": stored}


def record_result(result: Json) -> None:
    """Replace a benchmark's stored result with a judged one."""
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
    """Describe the hardware and its current load. Virtual machines give several CPU generations one name."""
    cpu = numeric_cpu()
    load = [round(value, 2) for value in os.getloadavg()]
    hardware = {"cpu": cpu_model(cpu), "instructions": cpu["instructions"], "cores": os.cpu_count()}
    return hardware | {"python": platform.python_version(), "load": load}


def describe_run() -> Json:
    """Describe when, where and on which revision the benchmark ran."""
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"]
    revision = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    date = datetime.now(UTC).date().isoformat()
    run = {"date": date, "revision": revision, "full": "--full" in sys.argv}
    run["arguments"] = [word for word in sys.argv[1:] if word not in SHARED_OPTIONS]
    return run | {"machine": machine(), "mindspore": version("mindspore")}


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

    def compare(self, measurement: str, unit: str, muster: Runs, peers: Mapping[str, Runs]) -> None:
        """Record Muster's cost and its peers' costs by name. Lower is better."""
        sides = {"Muster": muster, **peers}
        runs = {name: list(each) if isinstance(each, Sequence) else [each] for name, each in sides.items()}
        medians = {"muster": median(runs["Muster"]), "peers": {name: median(runs[name]) for name in peers}}
        self.comparisons.append({"measurement": measurement, "unit": unit, **medians, "runs": runs})

    def end(self, is_checked: bool) -> int:
        """Print the report, and store it with --record. Return exit code 1 if `is_checked` and the run fails."""
        goals = [{"goal": text, "met": is_met, "found": value} for text, is_met, value in self.goals]
        line = {"benchmark": self.name, "method": read_method(self.name), **describe_run()}
        line |= {"columns": self.columns, "rows": self.rows}
        line |= {"figures": self.figures, "goals": goals, "comparisons": self.comparisons}
        self._print_tables(goals)
        sys.stdout.write(json.dumps(line) + "\n")
        result = judge_result(line, is_accepted="--accept" in sys.argv)
        if "--record" in sys.argv or "--accept" in sys.argv:
            record_result(result)
        missed = [goal for goal in goals if judge_goal(self.name, goal) == "missed"]
        failures = [f"missed: {goal['goal']}: {goal['found']}\n" for goal in missed]
        failures += [f"regressed: {text}\n" for text in result["regressions"]]
        sys.stdout.write("".join(failures))
        return int(is_checked and bool(failures))

    def _print_tables(self, goals: list[Json]) -> None:
        table = Table(title=self.name, title_justify="left")
        for column in self.columns:
            table.add_column(column)
        for row in self.rows:
            table.add_row(*row)
        console = Console(width=160)
        console.print(table)
        for goal in goals:
            text = f"{judge_goal(self.name, goal):7}  {goal['goal']}: {goal['found']}"
            console.print(text, markup=False, highlight=False)
