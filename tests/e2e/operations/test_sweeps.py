"""Halving sweeps on a real service."""

import json
import zipfile

import pytest

from tests.numerics.training.test_diagnosis import FAULTY, sample_of
from tests.numerics.training.test_training_metrics import MONITORED
from tests.support.e2e.jobs import undisturbed
from tests.support.messages import has_code
from tests.support.service_fixture import invoke
from workers.common.local_spec import read_spec

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def test_the_winner_has_the_weights_of_its_spec_run_alone(muster, tmp_path):
    """test_combined_features.py pauses a trial of several ranks at its rung."""
    space = f"{{params.bad: [[[nan, {sample_of(2)}]], [[spike, {sample_of(8)}]], []]}}"
    (tmp_path / "sweep.yaml").write_text(f"job: {FAULTY}\nspace: {space}\nmethod: halving\nrungs: 2\nmetric: loss")
    options = "--set=name=search", "params.faultt=1"
    done = invoke(muster.home, "sweep", "submit", str(tmp_path / "sweep.yaml"), *options)
    assert done.returncode == 0, done.stderr
    sweep = muster.client.wait_sweep(done.stdout.strip(), 240)
    found = [(each["number"], each["state"], each["steps"]) for each in sweep["trials"]]
    assert found == [(2, "finished", [8, 24]), (1, "stopped", [8]), (0, "failed", [1])]
    assert muster.client.job(sweep["winner"])["result"]["weights_sha256"] == undisturbed(FAULTY)["weights_sha256"]
    assert any(has_code(row["text"], "trial_paused", step=8) for row in muster.client.rows(sweep["winner"], "events"))
    assert sweep["winner"] in invoke(muster.home, "sweep", "status", sweep["id"]).stdout.splitlines()[2]
    for reference in (sweep["id"], "search"):
        assert invoke(muster.home, "export", reference, str(path := tmp_path / f"{reference}.zip")).returncode == 0
        assert json.loads(zipfile.Path(path, "job.json").read_text())["id"] == sweep["winner"]
    assert any(has_code(text, "heard_note_meant") for text in sweep["warnings"])
    assert invoke(muster.home, "edit", sweep["winner"], "--label", "keep").returncode == 0
    muster.client.delete_sweep(sweep["id"])
    assert [job["id"] for job in muster.client.jobs(label=[f"sweep={sweep['id']}"])] == [sweep["winner"]]


def test_each_score_belongs_to_the_checkpoint_that_its_trial_exports(muster, tmp_path):
    """`keep_best` selects the lowest AUC, so the best checkpoint precedes both the rung and the end."""
    keeps_worst = {
        "program": "scored:build",
        "keep_best": {"metric": "auc", "mode": "min"},
        "evaluate_every": 2,
        "steps": 27,
        "ranks": {"max": 1},
    }
    search = {"space": {"params.learning_rate": [0.1, 0.05]}, "method": "halving", "rungs": 2}
    search |= {"metric": "eval_auc", "mode": "max"}
    client = muster.client
    sweep = client.wait_sweep(
        client.submit_sweep(search | {"job": read_spec(MONITORED) | keeps_worst}, MONITORED)["id"], 240
    )
    assert [trial["steps"] for trial in sweep["trials"]] == [[9, 27], [9]]
    for trial in sweep["trials"]:
        [job] = trial["jobs"]
        step = trial["checkpoint_step"]
        areas = {point["step"]: point["value"] for point in client.rows(job, "metrics", name="eval_auc")}
        assert trial["scores"][-1] == areas[step] != areas[trial["steps"][-1]]
        client.weights(job, exported := tmp_path / f"{job}.safetensors")
        client.weights(job, scored := tmp_path / f"{job}-{step}.safetensors", checkpoint=step)
        assert exported.read_bytes() == scored.read_bytes()
    assert has_code(client.job(job)["reason"], "trial_stopped")
