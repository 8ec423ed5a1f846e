"""Bitwise reproducibility under random rank kills, rescales, parallelism changes and a controller crash.

Each run must match the weights, sample ledger and sample count of a single-rank baseline. Committed steps may be
repeated only after the sole holder of a model partition is killed. A second scenario changes parallelism during
training and runs with degraded replicas. Finally, a GPT must reach the same weights in every parallelism configuration.
"""

import os
import random
import signal
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from itertools import pairwise
from math import prod
from pathlib import Path
from typing import Any

from benchmarks.report import Report, options
from benchmarks.service import DIGITS, GPT, Json, Service, running
from service.settings import ROOT
from tests.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.local import run_local

MAX_RANKS = 4
IN_LAYOUTS = 8
CPUS = 6
"""Cluster capacity. The job that changes its parallelism reserves all of it."""
LIMIT = 300.0


Layout = tuple[int, dict[str, Any]]
"""A rank count and a parallelism configuration."""
BOTH = {"tensor": 2, "stages": 2}
FEW: list[Layout] = [(1, {}), (2, {"tensor": 2}), (2, {"stages": 2}), (4, BOTH)]
MORE: list[Layout] = [
    (3, {"tensor": 3}),
    (4, {"tensor": 4}),
    (3, {"stages": 3}),
    (2, {}),
    (4, {"tensor": 2}),
    (4, {"stages": 2}),
    (8, BOTH),
    (2, {"stages": 2, "schedule": "gpipe"}),
    (4, BOTH | {"schedule": "gpipe"}),
    (2, {"stages": 2, "schedule": "interleaved"}),
    (4, {"stages": 2, "optimizer": 2}),
]


@dataclass(frozen=True, slots=True)
class Scenario:
    """A fault scenario: the count of each action, and the mean interval between actions in seconds."""

    code: Path
    spec: Json
    acts: dict[str, int]
    every: float


DISTURBED: Json = {
    "ranks": {"initial": 3, "min": 1, "max": MAX_RANKS},
    "pace_ms": 20,
    "checkpoint": {"every_seconds": 5},
    "budgets": {"RANK_CRASH": None},
    "backoff": {"RANK_CRASH": {"initial": 0.2, "most": 0.5}},
}
FULL = Scenario(DIGITS, read_spec(DIGITS) | {"epochs": 90}, {"kill": 10, "scale": 10, "controller": 1}, 2.5)
SHORT = replace(FULL, spec=FULL.spec | {"epochs": 40}, acts={"kill": 3, "scale": 3, "controller": 1})
LAYOUTS: tuple[Json, ...] = (
    {},
    {"tensor": 2},
    {"stages": 2},
    {"optimizer": 2},
    BOTH,
    {"stages": 2, "optimizer": 2},
    BOTH | {"schedule": "gpipe"},
)
SPREAD = ROOT / "tests" / "programs" / "spread"
CUT: Json = {
    "epochs": None,
    "steps": 3000,
    "shards": IN_LAYOUTS,
    "shard_batch": 4,
    "layout": BOTH | {"min": 1},
    "ranks": {"initial": IN_LAYOUTS, "max": IN_LAYOUTS},
    "resources": {"cpu": CPUS / IN_LAYOUTS},
}
LOSSES = {"lose 1": 1, "lose 2": 1, "lose 3": 1}
"""Actions that kill 1, 2 or 3 ranks with no capacity for replacements, leaving 7, 6 or 5 to train."""
FIRST = 3
"""Initial rank count of the parallelism scenario, while another job holds the remaining capacity."""
FULL_IN_LAYOUTS = Scenario(SPREAD, read_spec(SPREAD) | CUT, {"kill": 4, "layout": 6, "controller": 1} | LOSSES, 5)
SHORT_IN_LAYOUTS = replace(
    FULL_IN_LAYOUTS, spec=FULL_IN_LAYOUTS.spec | {"steps": 600}, acts={"kill": 1, "layout": 2, "lose 1": 1}
)


def run_baseline(scenario: Scenario) -> Json:
    """Return the result of a local single-rank run."""
    with tempfile.TemporaryDirectory() as folder:
        result = run_local(scenario.spec | {"layout": {}}, scenario.code, 1, Path(folder), servers=SERVERS).result
    return {"weights_sha256": result.weights_sha256, "ledger": result.ledger, "samples": result.samples}


def run_scenario(service: Service, scenario: Scenario, seed: int) -> Json:
    """Run a scenario and return the finished job, with the additional key `avoidable_steps_redone`.

    Raises RuntimeError if the job fails, or ends before all actions have run.
    """
    draw = random.Random(seed)
    acts = [act for act, count in scenario.acts.items() for _ in range(count)]
    changes = DISTURBED | {name: scenario.spec[name] for name in ("ranks",) if "layout" in acts}
    if "layout" in acts:
        job = _begin_small(service, scenario, changes)
    else:
        job = service.client.submit(scenario.spec | changes, scenario.code)["id"]
        _wait_ranks(service, job, 1)
    draw.shuffle(acts)
    killed: set[int] = set()
    for act in acts:
        time.sleep(draw.expovariate(1 / scenario.every))
        match act:
            case "kill":
                victim = draw.choice(_wait_ranks(service, job, 2))
                os.kill(victim["pid"], signal.SIGKILL)
                killed.add(victim["host"])
            case "scale":
                service.client.scale(job, draw.randint(2, MAX_RANKS))
            case "layout":
                service.client.layout(job, **draw.choice(LAYOUTS), min=1)
            case _ if act.startswith("lose"):
                killed |= _lose_ranks(service, job, int(act.split()[1]))
            case _:
                service.controller().kill()
    if "scale" in acts:
        service.client.scale(job, 2)
    ended = service.client.wait(job, 900)
    if ended["phase"] != "SUCCEEDED":
        raise RuntimeError(ended["reason"])
    unavoidable = count_unavoidable_steps(service.client.rows(job, "generations"), killed)
    return ended | {"avoidable_steps_redone": ended["steps_redone"] - unavoidable}


def count_unavoidable_steps(generations: list[Json], killed: set[int]) -> int:
    """Count the steps repeated because the `killed` hosts held the only copy of a model partition."""
    return sum(
        max(0, before["ended_step"] - after["from_step"])
        for before, after in pairwise(row for row in generations if row["live_at"] is not None)
        if _loses_partition(before, killed - set(after["hosts"]))
    )


def _loses_partition(generation: Json, lost: set[int]) -> bool:
    hosts = generation["hosts"]
    size = _replica_size(generation["layout"])
    if generation["smaller"] is not None:
        degraded = _replica_size(generation["smaller"])
        if lost.isdisjoint(hosts[-degraded:]):
            return False  # an intact degraded replica holds the full state
        hosts = hosts[:-degraded]
    return size > 1 and any(lost.issuperset(hosts[index::size]) for index in range(size))


def _replica_size(layout: Json) -> int:
    return prod((layout or {}).get(name, 1) for name in ("tensor", "stages", "optimizer"))


def _begin_small(service: Service, scenario: Scenario, changes: Json) -> str:
    """Start the job while another one holds most of the capacity, then cancel that one. Return the job ID."""
    others = {"initial": IN_LAYOUTS - FIRST, "min": IN_LAYOUTS - FIRST}
    other = service.client.submit(scenario.spec | {"ranks": others, "layout": {}, "steps": 100_000}, scenario.code)[
        "id"
    ]
    _wait_ranks(service, other, IN_LAYOUTS - FIRST)
    job: str = service.client.submit(scenario.spec | changes, scenario.code)["id"]
    _wait_ranks(service, job, FIRST, FIRST)
    service.client.cancel(other)
    return job


def _lose_ranks(service: Service, job: str, count: int) -> set[int]:
    """Kill the last ranks on a cordoned node and wait for the survivors to train. Return the killed hosts."""
    ranks = _wait_ranks(service, job, IN_LAYOUTS)
    [node] = service.client.nodes()
    service.client.wish_node(node["id"], "cordon")
    for rank in ranks[-count:]:
        os.kill(rank["pid"], signal.SIGKILL)
    _wait_ranks(service, job, IN_LAYOUTS - count, IN_LAYOUTS - count)
    service.client.wish_node(node["id"], "uncordon")
    return {rank["host"] for rank in ranks[-count:]}


def _wait_ranks(service: Service, job: str, least: int, most: int = IN_LAYOUTS) -> list[Json]:
    """Wait until between `least` and `most` ranks are training, and return them."""
    until = time.monotonic() + LIMIT
    while time.monotonic() < until:
        status = service.client.job(job)
        if status["phase"] in ("SUCCEEDED", "FAILED", "CANCELLED"):
            raise RuntimeError(f"the job ended before the scenario was complete: {status['reason']}")
        rows = service.client.rows(job, "ranks")
        ranks = [row for row in rows if row["state"] == "training" and Path(f"/proc/{row['pid']}").exists()]
        if status["phase"] == "RUNNING" and least <= len(ranks) <= most:
            return ranks
        time.sleep(0.05)
    last = "; ".join(event["text"] for event in service.client.rows(job, "events")[-8:])
    raise TimeoutError(f"{job} never had {least} ranks that train; its last events: {last}")


def spread(ranks: int, layout: dict[str, Any], recompute: str = "none") -> str:
    """Return the GPT's weights hash after four steps in the given parallelism configuration."""
    spec = read_spec(GPT)
    spec |= {"steps": 4, "layout": layout, "recompute": recompute, "params": spec["params"] | {"parts": 4}}
    with tempfile.TemporaryDirectory() as folder:
        return run_local(spec, GPT, ranks, Path(folder), servers=SERVERS).result.weights_sha256


def main() -> int:
    """Run all scenarios and compare them with their baselines."""
    chosen = options(__doc__)
    report = Report(
        "traceless",
        ("scenario", "generations", "goodput, %", "stalled, s", "steps repeated", "weights", "sample ledger"),
    )
    mismatches = 0
    redone = 0
    seeds = range(1, 6) if chosen.full else range(1, 2)
    scenarios = (FULL, FULL_IN_LAYOUTS) if chosen.full else (SHORT, SHORT_IN_LAYOUTS)
    with running(cpus=CPUS) as service:
        for scenario in scenarios:
            baseline = run_baseline(scenario)
            for seed in seeds:
                ended = run_scenario(service, scenario, seed)
                same = {name: ended["result"][name] == value for name, value in baseline.items()}
                mismatches += not all(same.values())
                redone = max(redone, ended["avoidable_steps_redone"])
                words = ["equal" if same[name] else "DIFFERENT" for name in ("weights_sha256", "ledger")]
                cells = (100 * ended["goodput"], ended["stalled_seconds"], ended["steps_redone"])
                name = f"{', '.join(scenario.acts)}: seed {seed}"
                report.row(name, ended["generation"], *cells, *words)
                report.figures[name] = {"same": same, "generations": ended["generation"], "redone": cells[2]}
    found = {f"{ranks} ranks, {layout}": spread(ranks, layout) for ranks, layout in FEW + (MORE if chosen.full else [])}
    if chosen.full:
        found["4 ranks, activation recomputation"] = spread(4, BOTH, "all")
    for name, weights in found.items():
        report.row(name, 1, "-", "-", 0, weights[:12], "-")
    report.figures["layouts"] = found
    report.goal(
        f"distinct weights hashes across {len(found)} layouts: 1",
        len(set(found.values())),
        len(set(found.values())) == 1,
    )
    report.goal("runs that differ from the baseline: 0", mismatches, mismatches == 0)
    report.goal("committed steps repeated, except after losing a partition's sole holder: 0", redone, redone == 0)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
