"""Predicted versus measured step time of `examples/topics_gpt` in ten parallelism configurations.

Each runs twice: on shared cores, and with sleeps that simulate one accelerator per rank. Because the speed of a shared
machine can halve within a minute, `--full` profiles the program before and after each unpaced run. The default profiles
it once.

On shared cores, tensor-parallel ranks wait for a core at each all-reduce, which the planner underestimates. A missed
ranking goal lists the pairs in the wrong order.
"""

import os
import sys
import tempfile
from collections.abc import Iterator
from datetime import timedelta
from itertools import combinations
from pathlib import Path
from statistics import fmean
from typing import Any

from msgspec.structs import replace

from benchmarks.report import Report, options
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
USUAL = {"tensor": 1, "stages": 1, "schedule": "1f1b", "optimizer": 1}
PAUSE_MS = 400
NEAR = 0.1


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


def misjudged(found: dict[str, tuple[float, float]]) -> Iterator[str]:
    """Yield the pairs of layouts of which the slower one was predicted to be faster."""
    for (one, (guess, seconds)), (other, (other_guess, other_seconds)) in combinations(found.items(), 2):
        differs = max(seconds, other_seconds) > (1 + NEAR) * min(seconds, other_seconds)
        if differs and (guess < other_guess) != (seconds < other_seconds):
            yield f"{one} and {other}"


def compare(report: Report, name: str, survey: Survey, steps: int, pause_ms: int, reprofile: bool) -> None:
    """Compare predicted and measured step times for all configurations."""
    found = dict[str, tuple[float, float]]()
    surveys = [replace(survey, pause=pause_ms / 1000)]  # the profiler never sleeps, so one profile serves both modes
    with tempfile.TemporaryDirectory() as folder:
        servers = ForkServers(Path(folder), timedelta(seconds=30))
        for layout, (ranks, asked) in LAYOUTS.items():
            seconds = measured(ranks, asked, servers, steps, pause_ms)
            if reprofile:
                surveys.append(profile_costs())
            guess = fmean(predicted(each, ranks, asked) for each in surveys[-2:])
            found[layout] = guess, seconds
            report.row(name, layout, ranks, 1000 * guess, 1000 * seconds, guess / seconds)
    off = {layout: guess / seconds for layout, (guess, seconds) in found.items()}
    worst, wrong = max(off, key=lambda layout: abs(off[layout] - 1)), [*misjudged(found)]
    report.figures[name] = {"predicted / measured": off, "wrong order": wrong}
    report.goal(f"{name}: worst ratio within {NEAR:.0%}", f"{off[worst]:.2f} ({worst})", abs(off[worst] - 1) <= NEAR)
    report.goal(f"{name}: layouts that differ by more than {NEAR:.0%} are ranked correctly",
                "; ".join(wrong) or "all", not wrong)  # fmt: skip


def main() -> int:
    """Run the comparison with and without pacing."""
    chosen = options(__doc__)
    report = Report("predicted", ("mode", "layout", "ranks", "predicted, ms", "measured, ms", "ratio"))
    survey = profile_costs()
    compare(report, "shared cores", survey, 96 if chosen.full else 12, 0, reprofile=chosen.full)
    compare(report, "paced", survey, 18 if chosen.full else 4, PAUSE_MS, reprofile=False)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
