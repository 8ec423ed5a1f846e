"""The planner's choice among ten parallelism configurations of `examples/topics_gpt`, compared with the fastest.

The configurations run on shared cores, where they take turns for three rounds (five with `--full`), and once with
sleeps that simulate one accelerator per rank. For two and for four ranks, the goal limits the slowdown of the
configuration with the lowest predicted step time, relative to the one with the lowest measured time.

The program is profiled once, so a drift in the machine's speed affects the ratios of predicted to measured time. On
shared cores, ranks also wait for a core at each all-reduce, which the planner underestimates.
"""

import os
import sys
import tempfile
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Report, format_runs, median, options
from service.planning.layouts import choices
from service.settings import ROOT
from workers.common.local_spec import read_spec
from workers.common.profiler_process import measure
from workers.common.wire.costs import Survey
from workers.host.forking import ForkServers
from workers.local import run_local

GPT = ROOT / "examples" / "topics_gpt"
CHANGES = ("shards=8", "evaluate_every=0", "checkpoint=null")
LAYOUTS: dict[str, tuple[int, dict[str, Any]]] = {
    "one rank": (1, {}),
    "2 replicas": (2, {}),
    "4 replicas": (4, {}),
    "2 replicas, optimizer 2": (2, {"optimizer": 2}),
    "tensor 2": (2, {"tensor": 2}),
    "stages 2": (2, {"stages": 2}),
    "stages 2, interleaved": (2, {"stages": 2, "schedule": "interleaved"}),
    "tensor 2, stages 2": (4, {"tensor": 2, "stages": 2}),
    "tensor 2, 2 replicas": (4, {"tensor": 2}),
    "stages 2, 2 replicas, optimizer 2": (4, {"stages": 2, "optimizer": 2}),
}
"""Rank count and `layout` field, by configuration name."""
USUAL = {"tensor": 1, "stages": 1, "schedule": "1f1b", "optimizer": 1, "weights": 1}
PAUSE_MS = 400
MAX_SLOWDOWN = 0.1


def profile_costs() -> Survey:
    """Profile the cost of the program's cells, as `muster plan` does."""
    words = [str(GPT), *(f"--set={change}" for change in CHANGES)]
    found = measure(sys.executable, words, os.environ | {"PYTHONPATH": str(ROOT)})
    assert isinstance(found, Survey), found
    return found


def predicted(survey: Survey, ranks: int, layout: dict[str, Any]) -> float:
    """Return the predicted step time, in seconds."""
    wanted = USUAL | layout
    return next(
        choice.seconds
        for choice in choices(survey, ranks)
        if all(getattr(choice, name) == value for name, value in wanted.items())
    )


def measured(ranks: int, layout: dict[str, Any], servers: ForkServers, steps: int, pause_ms: int) -> float:
    """Return the measured step time of the slowest rank, in seconds."""
    fields = read_spec(GPT, CHANGES) | {"layout": layout, "steps": steps, "pace_ms": pause_ms}
    with tempfile.TemporaryDirectory() as folder:
        ended = run_local(fields, GPT, ranks, Path(folder), servers=servers)
    return max(rank.seconds["step_whole"] for rank in ended.reports)


def compare(report: Report, name: str, survey: Survey, steps: int, pause_ms: int, rounds: int) -> None:
    """Measure all configurations, and report the slowdown of the planner's choice for each rank count."""
    survey = replace(survey, pause=pause_ms / 1000)  # the profiler never sleeps, so one profile serves both modes
    with tempfile.TemporaryDirectory() as folder:
        servers = ForkServers(Path(folder), timedelta(seconds=30))
        sides = {layout: partial(measured, *asked, servers, steps, pause_ms) for layout, asked in LAYOUTS.items()}
        runs = alternate(sides, rounds)
    guesses = {layout: predicted(survey, *asked) for layout, asked in LAYOUTS.items()}
    for layout, guess in guesses.items():
        times = format_runs([1000 * seconds for seconds in runs[layout]])
        report.row(name, layout, LAYOUTS[layout][0], 1000 * guess, times, guess / median(runs[layout]))
    for ranks in (2, 4):
        seconds = {layout: median(each) for layout, each in runs.items() if LAYOUTS[layout][0] == ranks}
        selected = min(seconds, key=guesses.__getitem__)
        slowdown = seconds[selected] / min(seconds.values()) - 1
        goal = f"{name}, {ranks} ranks: the selected layout at most {MAX_SLOWDOWN:.0%} slower than the best"
        report.goal(goal, f"{slowdown:.1%} ({selected})", slowdown <= MAX_SLOWDOWN)


def main() -> int:
    """Run the comparison with and without pacing."""
    chosen = options(__doc__)
    report = Report("predicted", ("mode", "layout", "ranks", "predicted, ms", "measured, ms", "ratio"))
    survey = profile_costs()
    compare(report, "shared cores", survey, 48 if chosen.full else 12, 0, count_rounds(chosen.full))
    compare(report, "paced", survey, 18 if chosen.full else 4, PAUSE_MS, rounds=1)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
