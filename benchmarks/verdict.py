"""The pass criteria of `make bench`, as pure functions of results: kept goals, and regressions against a baseline.

A baseline belongs to one kind of machine and one set of arguments. It is stored beside the latest result, and
recording a run never worsens it, so neither one regression nor several small ones become the new normal.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

Json = dict[str, Any]

UNNOTICED = "users would not notice it"
RETIRED = {
    "layouts": {
        "240 ms sleep only, *": "it measures sleeps",
        "tensor 2: all-reduce at most *": "it measures sleeps",
    },
    "step": {"mlp: overhead at most *": "it applies to very short steps", "paced, 4 ranks: *": "ranks share cores"},
    "reduce": {
        "1 MB: at most * MPICH *": "MPICH ran on another machine",
        "Backward pass and 64 MB all-reduce *": "computation and transfer share cores",
    },
    "checkpoint": {"*, 20 ms steps: * asynchronous save *": "it applies to very short steps"},
    "profile": {"*: steps after a profile *": UNNOTICED},
    "data": {
        "TextFileDataset, *: indexing is linear*": UNNOTICED,
        "ctx.text_dataset, *: indexing is linear*": UNNOTICED,
    },
    "api": {"SQLite: at least 100 submissions/s": UNNOTICED},
    "control": {"1000 jobs: decision latency *": UNNOTICED},
    "planner": {"18.1B parameters: rank correlation *": UNNOTICED, "38.7B parameters: rank correlation *": UNNOTICED},
}
"""Goals that are still measured and published, but fail no run: the reason, by benchmark and pattern."""

MEMORY_TOLERANCE = 0.1
PEER_TOLERANCE = 0.3
TIME_TOLERANCE = 0.6
"""Relative increases that count as noise. Without a peer to show the machine's speed, recorded times vary by half."""
MEMORY_UNITS = ("MB", "GB")
NOISE_FLOORS = {"ms": 5.0, "s": 0.2, "%": 2.0, "MB": 20.0, "GB": 0.02}
"""By unit, the absolute increase that is allowed in addition to the relative tolerance."""
TRACKED_COLUMNS = {
    "recovery": (1, {"added delay, s": "s"}),
    "hang": (1, {"next committed step, s": "s"}),
    "rescale": (2, {"stall, s": "s"}),
    "goodput": (1, {"stalled, %": "%"}),
    "preemption": (1, {"submission to launch, s": "s"}),
    "memory": (1, {"peak per rank above an idle rank, MB": "MB"}),
    "memory_wall": (1, {"peak RSS, MB": "MB"}),
    "data": (1, {"private memory, MB": "MB", "indexing, s": "s"}),
    "compress": (1, {"step, ms": "ms"}),
    "control": (1, {"decision, ms": "ms", "memory, MB": "MB"}),
    "api": (1, {"job list, ms": "ms", "chart, ms": "ms"}),
    "profile": (1, {"slowdown after profiling, %": "%"}),
    "planner": (1, {"mean error, %": "%"}),
}
"""Costs besides the comparisons with peers: the number of columns that name a row, and each cost column's unit."""


@dataclass(frozen=True, slots=True)
class Cost:
    """A figure for which lower is better: the median and range of its runs, and the strongest peer's median."""

    unit: str
    median: float
    low: float
    high: float
    peer: float | None = None

    @property
    def tolerance(self) -> float:
        """The relative change that counts as noise."""
        if self.unit in MEMORY_UNITS:
            return MEMORY_TOLERANCE
        return PEER_TOLERANCE if self.peer else TIME_TOLERANCE


def find_retirement(benchmark: str, goal: str) -> str | None:
    """Return why a goal is retired, or None if it is kept."""
    return next((why for pattern, why in RETIRED.get(benchmark, {}).items() if fnmatchcase(goal, pattern)), None)


def judge_goal(benchmark: str, goal: Json) -> str:
    """Return "met", "missed", "unverified" or "retired"."""
    if find_retirement(benchmark, goal["goal"]):
        return "retired"
    return {True: "met", False: "missed", None: "unverified"}[goal["met"]]


def describe_setup(result: Json) -> str:
    """Name the kind of machine and the arguments. Only runs with the same setup are comparable."""
    return " ".join(["{cpu}, {cores} cores".format(**result["machine"]), *result.get("arguments", ())])


def list_costs(result: Json) -> Iterator[tuple[str, Cost]]:
    """Yield the figures that are checked for regressions, by name."""
    for each in result.get("comparisons", ()):
        runs = each.get("runs", {}).get("Muster", [each["muster"]])
        peer = min(each["peers"].values())
        yield each["measurement"], Cost(each["unit"], each["muster"], min(runs), max(runs), peer)
    width, units = TRACKED_COLUMNS.get(result["benchmark"], (0, {}))
    for row in result["rows"]:
        for column, cell in zip(result["columns"], row, strict=False):
            if column in units and cell not in ("", "-"):
                value = float(cell.replace(",", ""))
                yield f"{', '.join(row[:width])}: {column}", Cost(units[column], value, value, value)


def is_worse(cost: Cost, baseline: Cost) -> bool:
    """Return whether even the best run exceeds the baseline's worst by more than noise.

    If the peer slowed down too, the machine was slower, and the limit grows by the same factor.
    """
    drift = max(1.0, cost.peer / baseline.peer) if cost.peer and baseline.peer else 1.0
    limit = drift * max(0.0, baseline.high) * (1 + cost.tolerance) + NOISE_FLOORS.get(cost.unit, 0.0)
    return math.isnan(cost.median) or cost.low > limit


def read_baselines(recorded: Json | None) -> dict[str, dict[str, Cost]]:
    """Return the baselines by setup. A result that stores none is its own baseline."""
    if recorded is None:
        return {}
    if "baselines" not in recorded:
        return {describe_setup(recorded): dict(list_costs(recorded))}
    stored = recorded["baselines"].items()
    return {setup: {name: Cost(**fields) for name, fields in costs.items()} for setup, costs in stored}


def find_regressions(result: Json, baseline: Mapping[str, Cost]) -> list[str]:
    """Describe each cost that is worse than its baseline."""
    return [
        f"{name}: {cost.median:.4g} {cost.unit}, baseline {baseline[name].median:.4g} {cost.unit}"
        for name, cost in list_costs(result)
        if name in baseline and is_worse(cost, baseline[name])
    ]


def update_baseline(result: Json, baseline: Mapping[str, Cost], is_accepted: bool) -> dict[str, Cost]:
    """Add new costs and those that improved by more than noise. Other costs replace the baseline only if accepted."""
    return dict(baseline) | {
        name: cost
        for name, cost in list_costs(result)
        if is_accepted or name not in baseline or is_worse(baseline[name], cost)
    }
