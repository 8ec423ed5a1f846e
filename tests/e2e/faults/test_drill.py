"""Drills inject real faults into a running job and report them accurately."""

import json

import pytest

from tests.support.e2e.jobs import lived, wait_step
from tests.support.service_fixture import Muster, cli

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


@pytest.mark.endurance
def test_drill_reports_each_fault_and_matches_the_baseline_weights(muster: Muster) -> None:
    ranks = {"initial": 2, "min": 1, "max": 2}
    job = muster.submit(pace_ms=150, epochs=None, steps=300, ranks=ranks, budgets={"RANK_CRASH": 0, "HANG": 0})
    wait_step(muster, job, 10)
    faults = "kill,stop,drain,controller"
    done = cli(muster.home, "drill", job, "--faults", faults, "--seed", "4", "--twin", "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["holds"] is True
    assert (report["equals_twin"], report["each_sample_once"], report["steps_redone"]) == (True, True, 0)
    assert sorted(strike["fault"] for strike in report["strikes"]) == sorted(faults.split(","))
    for strike in report["strikes"]:
        assert 0 <= strike["found"] <= strike["back"] < 60, strike
    assert "HANG" in [row["outcome"] for row in lived(muster, job)], "it was no play"
    shown = cli(muster.home, "drill", job)
    assert shown.returncode == 3, "nothing is struck that has ended"
