"""Tests of the pass criteria used by benchmarks, and that all of them import."""

import subprocess
import sys

import pytest

from benchmarks import publish
from benchmarks.goodput import measure
from benchmarks.sweep import halve_curves
from benchmarks.traceless import count_unavoidable_steps


@pytest.mark.slow
def test_every_benchmark_imports():
    """In a child process, because benchmarks may set environment variables or import MindSpore."""
    modules = ", ".join(f"benchmarks.{name}" for name in publish.find_benchmarks())
    subprocess.run([sys.executable, "-c", f"import {modules}"], cwd=publish.ROOT, check=True)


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


def test_goodput_counts_the_time_after_the_last_step():
    """Four ranks commit ten steps per second for 20 s of a 50 s run, and then stall."""
    generation = {"live_at": "1970-01-01T00:00:00Z", "ended_at": None, "outcome": None, "hosts": [1, 2, 3, 4]}
    times = {step: step / 10 for step in range(201)}
    run = measure([generation], kills=[], times=times, redone=0, saves=[5.0, 10.0, 15.0, 20.0], end=50.0)
    assert (run.still, run.done, run.raw, run.oldest_save) == pytest.approx((29.9 / 50, 0.4, 0.4, 30))


def test_halving_selects_from_recorded_curves_by_the_controllers_rules():
    diverged = [0.1]
    late_bloomer = [9.0] * 8 + [0.0]
    curves = [diverged, late_bloomer, *([float(loss)] * 9 for loss in range(1, 8))]
    winner, intervals = halve_curves(curves)
    assert winner == 2
    assert intervals == 9 + 3 + 7 * 1
