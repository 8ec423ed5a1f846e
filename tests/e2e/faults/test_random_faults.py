"""Bitwise reproducibility under random rank kills, rescales, parallelism changes and a controller crash.

Each run must match the weights, sample ledger and sample count of a single-rank baseline. Committed steps may be
repeated only after the sole holder of a model partition is killed. A second scenario changes parallelism during
training and runs with degraded replicas.

CI has the same faults on fewer ranks, in test_combined_features.py, test_resharding.py and test_degraded_replica.py.
"""

import os
import random
import signal
import time
from dataclasses import dataclass
from itertools import pairwise
from math import prod
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.e2e.jobs import undisturbed
from tests.support.service_fixture import DIGITS, Json, Muster
from workers.common.local_spec import read_spec

MAX_RANKS = 4
IN_LAYOUTS = 8
CPUS = 6
"""Cluster capacity. The job that changes its parallelism reserves all of it."""
LIMIT = 300.0
BOTH = {"tensor": 2, "stages": 2}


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
RANKS = Scenario(DIGITS, read_spec(DIGITS) | {"epochs": 40}, {"kill": 3, "scale": 3, "controller": 1}, 2.5)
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
    "steps": 600,
    "shards": IN_LAYOUTS,
    "shard_batch": 4,
    "layout": BOTH | {"min": 1},
    "ranks": {"initial": IN_LAYOUTS, "max": IN_LAYOUTS},
    "resources": {"cpu": CPUS / IN_LAYOUTS},
}
FIRST = 3
"""Initial rank count of the parallelism scenario, while another job holds the remaining capacity."""
CHANGING_LAYOUTS = Scenario(SPREAD, read_spec(SPREAD) | CUT, {"kill": 1, "layout": 2, "lose 1": 1}, 5)
"""`lose N` kills N ranks while there is no capacity for replacements."""


def run_scenario(muster: Muster, scenario: Scenario, seed: int) -> Json:
    """Run a scenario and return the finished job, with the additional key `avoidable_steps_redone`.

    Raises RuntimeError if the job fails, or ends before all actions have run.
    """
    draw = random.Random(seed)
    acts = [act for act, count in scenario.acts.items() for _ in range(count)]
    changes = DISTURBED | {name: scenario.spec[name] for name in ("ranks",) if "layout" in acts}
    if "layout" in acts:
        job = _begin_small(muster, scenario, changes)
    else:
        job = muster.client.submit(scenario.spec | changes, scenario.code)["id"]
        _wait_ranks(muster, job, 1)
    draw.shuffle(acts)
    killed: set[int] = set()
    for act in acts:
        time.sleep(draw.expovariate(1 / scenario.every))
        match act:
            case "kill":
                victim = draw.choice(_wait_ranks(muster, job, 2))
                os.kill(victim["pid"], signal.SIGKILL)
                killed.add(victim["host"])
            case "scale":
                muster.client.scale(job, draw.randint(2, MAX_RANKS))
            case "layout":
                muster.client.layout(job, **draw.choice(LAYOUTS), min=1)
            case _ if act.startswith("lose"):
                killed |= _lose_ranks(muster, job, int(act.split()[1]))
            case _:
                muster.processes("controller")[0].kill()
    if "scale" in acts:
        muster.client.scale(job, 2)
    ended = muster.client.wait(job, 900)
    if ended["phase"] != "SUCCEEDED":
        raise RuntimeError(ended["reason"])
    unavoidable = count_unavoidable_steps(muster.client.rows(job, "generations"), killed)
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


def _begin_small(muster: Muster, scenario: Scenario, changes: Json) -> str:
    """Start the job while another one holds most of the capacity, then cancel that one. Return the job ID."""
    others = {"initial": IN_LAYOUTS - FIRST, "min": IN_LAYOUTS - FIRST}
    other = muster.client.submit(scenario.spec | {"ranks": others, "layout": {}, "steps": 100_000}, scenario.code)["id"]
    _wait_ranks(muster, other, IN_LAYOUTS - FIRST)
    job: str = muster.client.submit(scenario.spec | changes, scenario.code)["id"]
    _wait_ranks(muster, job, FIRST, FIRST)
    muster.client.cancel(other)
    return job


def _lose_ranks(muster: Muster, job: str, count: int) -> set[int]:
    """Kill the last ranks on a cordoned node and wait for the survivors to train. Return the killed hosts."""
    ranks = _wait_ranks(muster, job, IN_LAYOUTS)
    [node] = muster.client.nodes()
    muster.client.wish_node(node["id"], "cordon")
    for rank in ranks[-count:]:
        os.kill(rank["pid"], signal.SIGKILL)
    _wait_ranks(muster, job, IN_LAYOUTS - count, IN_LAYOUTS - count)
    muster.client.wish_node(node["id"], "uncordon")
    return {rank["host"] for rank in ranks[-count:]}


def _wait_ranks(muster: Muster, job: str, least: int, most: int = IN_LAYOUTS) -> list[Json]:
    """Wait until between `least` and `most` ranks are training, and return them."""
    until = time.monotonic() + LIMIT
    while time.monotonic() < until:
        status = muster.client.job(job)
        if status["phase"] in ("SUCCEEDED", "FAILED", "CANCELLED"):
            raise RuntimeError(f"the job ended before the scenario was complete: {status['reason']}")
        rows = muster.client.rows(job, "ranks")
        ranks = [row for row in rows if row["state"] == "training" and Path(f"/proc/{row['pid']}").exists()]
        if status["phase"] == "RUNNING" and least <= len(ranks) <= most:
            return ranks
        time.sleep(0.05)
    last = "; ".join(event["text"] for event in muster.client.rows(job, "events")[-8:])
    raise TimeoutError(f"{job} never had {least} ranks that train; its last events: {last}")


@pytest.mark.ray
@pytest.mark.mindspore
@pytest.mark.endurance
@pytest.mark.parametrize("scenario", [RANKS, CHANGING_LAYOUTS], ids=["ranks", "layouts"])
def test_random_faults_do_not_change_the_result(muster: Muster, scenario: Scenario) -> None:
    ended = run_scenario(muster, scenario, seed=7)
    baseline = undisturbed(scenario.code, **scenario.spec | {"layout": {}})
    assert {name: ended["result"][name] for name in baseline} == baseline
    assert ended["avoidable_steps_redone"] == 0


@pytest.mark.parametrize(
    ("ranks", "layout", "degraded", "killed", "expected"),
    [
        (2, {}, None, {0}, 0),
        (2, {"optimizer": 2}, None, {1}, 7),
        (2, {"stages": 2}, None, {9}, 0),
        (4, {"stages": 2}, None, {0, 3}, 0),
        (4, {"stages": 2}, None, {1, 3}, 7),
        (3, {"tensor": 2}, {"tensor": 1}, {0}, 0),
        (3, {"tensor": 2}, {"tensor": 1}, {2}, 0),
        (3, {"tensor": 2}, {"tensor": 1}, {0, 2}, 7),
    ],
)
def test_only_a_lost_partition_excuses_repeated_steps(ranks, layout, degraded, killed, expected):
    before = {"live_at": "t0", "hosts": list(range(ranks)), "layout": layout, "smaller": degraded, "ended_step": 17}
    after = {"live_at": "t1", "hosts": [8, 9], "from_step": 10}
    assert count_unavoidable_steps([before, {"live_at": None}, after], killed) == expected
