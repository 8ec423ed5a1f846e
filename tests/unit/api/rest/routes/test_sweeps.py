"""The submission and control of sweeps."""

import json

import pytest
import sqlalchemy as sa

from api.client import Client
from api.rest.routes.submit import store_bundle
from service.admission.sweeps import SweepSpec, build_jobs, list_trials
from service.control.state.observation import Node
from service.settings import ROOT
from service.store import tables
from service.store.engine import writing
from tests.support.api.bench import SPEC
from tests.support.builders import NOW
from tests.unit.api.cli import test_aliases
from workers.common.spec.model import JobSpec
from workers.common.wire.reports import Record

muster = test_aliases.muster


def post(bench, query="", job=(), headers=None, **fields):
    store_bundle(bench.backend, bench.digest, bench.data)
    body = {"job": SPEC | {"bundle": bench.digest, **dict(job)}, "space": {"params.rate": "log(1e-5, 0.1, 3)"}}
    return bench.user.post(f"/v1/sweeps{query}", json=body | fields, headers=headers)


def test_a_grid_sets_each_combination_and_seed_once(bench):
    space = {"params.rate": "log(1e-5, 0.1, 3)", "params.kind": ["no", "中 文"], "environment.A": "x"}
    [sweep] = {post(bench, space=space, repeats=2, headers={"Idempotency-Key": "k"}).json()["id"] for _ in range(2)}
    jobs = bench.user.get(f"/v1/jobs?label=sweep={sweep}").json()["jobs"]
    specs = [bench.user.get(f"/v1/jobs/{job['id']}").json()["spec"] for job in jobs]
    found = sorted((each["params"]["rate"], each["params"]["kind"], each["seed"]) for each in specs)
    assert found == [(rate, kind, seed) for rate in (1e-5, 1e-3, 0.1) for kind in ("no", "中 文") for seed in (0, 1)]
    assert specs[0]["environment"] == {"A": "x"}
    assert "sweep_controls_job" in bench.user.post(f"/v1/jobs/{jobs[0]['id']}/resume").text


@pytest.mark.parametrize(
    ("fields", "goal"),
    [
        ({}, ["eval_reward", "max"]),
        ({"metric": "eval_reward"}, ["eval_reward", "max"]),
        ({"metric": "loss"}, ["loss", "min"]),
    ],
)
def test_grpo_is_ranked_by_its_held_out_reward_by_default(bench, fields, goal):
    params = {"model": "/model", "data": "/prompts.jsonl", "objective": "grpo", "reward": "exact"}
    sweep = post(bench, job={"params": params}, space={"seed": [1, 2]}, **fields).json()["id"]
    options = bench.user.get(f"/v1/sweeps/{sweep}").json()["options"]
    assert [options["metric"], options["mode"]] == goal


def test_random_values_depend_only_on_the_seed_and_the_number():
    def draw(trials, seed=0):
        space = {"a": "log(1e-4, 1)", "b": "int(1, 3)"}
        return list_trials(SweepSpec(job={}, space=space, method="random", trials=trials, seed=seed))

    assert draw(200)[:5] == draw(5) != draw(5, seed=1)
    assert {each["b"] for each in draw(200)} == {1, 2, 3}
    assert 80 < sum(each["a"] < 1e-2 for each in draw(200)) < 120


def test_a_script_gets_its_options():
    job = {"name": "s", "bundle": "0" * 64, "script": ["train.py", "--fast"]}
    values = {"--lr": -1, "--size": [2, 3], "--on": True, "--off": False, "--unset": None, "--zero": 0}
    [spec] = build_jobs(SweepSpec(job=job, space={"--lr": [-1]}), JobSpec(**job), 0, values)
    assert [*spec.script] == ["train.py", "--fast", "--lr=-1", "--size", "2", "3", "--on", "--zero=0"]


def test_a_dry_run_counts_the_steps_of_halving(bench):
    found = post(bench, "?dry_run=true", {"steps": 90, "epochs": None}, method="halving", trials=27).json()
    assert (found["id"], len(found["trials"]), found["steps"]) == (None, 27, 27 * 10 + 9 * 20 + 3 * 60)
    assert bench.user.get("/v1/jobs").json()["jobs"] == []


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"space": {"params.a": "log(0, 1)"}}, "sweep_dimension"),
        ({"space": {"params.a": []}}, "sweep_dimension"),
        ({"space": {"params.a": "linear(0, 1)"}}, "sweep_grid_range"),
        ({"space": {"team": ["a"]}}, "sweep_field"),
        ({"space": {"shard_batch": [4, -1]}}, "shard_batch"),
        ({"space": {"sed": [1]}}, "seed"),
        ({"space": {"program": ["program:build", "lost:build"]}}, "bundle_no_module"),
        ({"repeats": 400}, "too_large"),
        ({"method": "random"}, "sweep_trials"),
        ({"metric": "accuracy"}, "sweep_mode"),
        ({"space": {"params.a": "log(1e-4,0.1"}}, "sweep_dimension"),
        ({"space": {"params.a": "log（1，2）"}}, "sweep_dimension"),
        ({"rungs": 2}, "sweep_halving_only"),
        ({"job": {"max_runtime": 60}}, "sweep_unsupported"),
    ],
)
def test_an_invalid_sweep_creates_no_trial(bench, fields, text):
    assert (response := post(bench, **fields)).status_code == 422
    assert text in response.text
    assert bench.user.get("/v1/jobs").json()["jobs"] == []


def test_another_teams_job_cannot_be_the_base(bench):
    body = {"job": bench.submit().json()["id"], "space": {"seed": [1]}}
    assert bench.member("outsider", "other").post("/v1/sweeps", json=body).status_code == 404
    assert bench.user.post("/v1/sweeps", json=body).status_code == 201


def test_cancelling_reaches_every_job_and_is_final(bench):
    path = f"/v1/sweeps/{post(bench).json()['id']}"
    stores = bench.lead()
    assert [bench.user.post(f"{path}/{verb}").status_code for verb in ("cancel", "cancel", "resume")] == [202, 202, 409]
    stores.sweeps.advance(*stores.sweeps.list_active(), stores.jobs.term, NOW)
    assert [job["desired_run"] for job in bench.user.get("/v1/jobs").json()["jobs"]] == ["cancel"] * 3
    assert bench.user.delete(path).status_code == 409


@pytest.mark.parametrize(
    ("values", "codes"),
    [
        ("0.1, 0.2, fp16, e", []),
        ("0.1 0.2", ["sweep_text_value"]),
        ("1e-4..1e-2", ["sweep_text_value"]),
        ([1, 2, 1], ["sweep_repeats_trials"]),
    ],
)
def test_a_likely_mistake_in_the_space_gets_a_warning(bench, values, codes):
    found = post(bench, "?dry_run=true", space={"params.rate": values}).json()["warnings_parts"]
    assert [each["kind"] for each in found if each["kind"].startswith("sweep")] == codes


def test_the_first_result_reveals_a_misspelled_metric(bench):
    sweep = post(bench, method="halving", metric="val_loss").json()["id"]
    stores = bench.lead()
    job = stores.sweeps.list_runs(sweep)[0]["job"]
    stores.bulk.keep(job, [Record("metric", 1, 5, "eval_loss", 1), Record("rung", 1, 5, "", 9)], NOW)
    assert bench.user.get(f"/v1/sweeps/{sweep}").json()["warnings"] == []
    stores.sweeps.advance(*stores.sweeps.list_active(), stores.jobs.term, NOW)
    [warning] = bench.user.get(f"/v1/sweeps/{sweep}").json()["warnings_parts"]
    assert warning == {"kind": "sweep_metric_missing", "values": {"name": "val_loss", "names": "eval_loss"}}


LOSSES = {10: 0.5, 20: 3e-8, 30: 0.141}, {10: 0.4, 20: 0.1, 30: 0.029}
"""The first trial overfits."""
KEEPS_ACCURACY = {"keep_best": {"metric": "accuracy", "mode": "max"}}


def record_trials(bench, job, best_steps, held_step=None, **fields):
    """Submit two trials, and store what their ranks report up to a rung or their end. Return the sweep's id."""
    sweep = post(bench, job=job, space={"seed": [0, 1]}, **fields).json()["id"]
    stores = bench.lead()
    for row, losses, best in zip(stores.sweeps.list_runs(sweep), LOSSES, best_steps, strict=True):
        records = [Record("metric", 1, step, "eval_loss", value) for step, value in losses.items()]
        records += [Record("metric", 1, best, "best_step", best)] if best else []
        records += [Record("rung", 1, held_step, "", 3)] if held_step else []
        stores.bulk.keep(row["job"], records, NOW)
        if not held_step:
            update_row(
                bench,
                tables.jobs,
                {"id": row["job"]},
                phase="SUCCEEDED",
                step=30,
                result={"best": best and {"step": best}},
            )
    return sweep


def update_row(bench, table, key, **values):
    with writing(bench.engine) as connection:
        connection.execute(sa.update(table).filter_by(**key).values(values))


def rank(bench, sweep):
    """Advance a sweep, and return each trial's number, last score and the step of its weights."""
    stores = bench.lead()
    stores.sweeps.advance(stores.sweeps.get(sweep), stores.jobs.term, NOW)
    trials = bench.user.get(f"/v1/sweeps/{sweep}").json()["trials"]
    return [(each["number"], each["scores"][-1], each["checkpoint_step"]) for each in trials]


@pytest.mark.parametrize(
    ("job", "best_steps", "held_step", "expected"),
    [
        ({"early_stopping": {"patience": 1}}, (20, 30), None, [(0, 3e-8, 20), (1, 0.029, 30)]),
        (KEEPS_ACCURACY, (10, 20), None, [(1, 0.1, 20), (0, 0.5, 10)]),
        (KEEPS_ACCURACY, (None, None), None, [(1, 0.029, 30), (0, 0.141, 30)]),
        ({"keep_best": {"metric": "eval_loss"}}, (20, 20), 30, [(0, 3e-8, 20), (1, 0.1, 20)]),
        (KEEPS_ACCURACY, (20, 30), 10, [(1, 0.4, 10), (0, 0.5, 10)]),
        ({}, (10, 10), 30, [(1, 0.029, 30), (0, 0.141, 30)]),
    ],
    ids=["early stopping", "another metric", "no best", "rung", "rung before an evaluation", "no keep_best"],
)
def test_a_score_is_that_of_the_exported_weights(bench, job, best_steps, held_step, expected):
    halving = {"method": "halving", "rungs": 2} if held_step else {}
    assert rank(bench, record_trials(bench, job, best_steps, held_step, **halving)) == expected


@pytest.mark.parametrize("recorded", [1, 2])
def test_a_rung_that_release_0_3_began_keeps_its_scores_and_its_rule(bench, recorded):
    sweep = record_trials(bench, {"early_stopping": {"patience": 1}}, (20, 30))
    for number in range(2 - recorded, 2):
        update_row(bench, tables.sweeps.trials, {"number": number}, scores=[[30, LOSSES[number][30]]])
    assert rank(bench, sweep) == [(1, 0.029, 30), (0, 0.141, 30)]


@pytest.mark.slow
def test_the_list_and_the_cli_show_the_progress_the_best_score_and_each_cause(bench, muster):
    sweep = record_trials(bench, {}, (None, None))
    update_row(
        bench, tables.jobs, {"name": "job-1"}, phase="FAILED", reason="USER: 学习率 is too high", reason_parts=None
    )
    assert rank(bench, sweep) == [(0, 0.141, 30), (1, None, None)]
    [listed] = bench.user.get("/v1/sweeps").json()["items"]
    assert listed["trial_counts"] == {"pending": 0, "running": 0, "finished": 1, "stopped": 0, "failed": 1}
    assert "2 100% 0.141 user" in " ".join(muster("sweep", "list").split())
    assert "trial 1: USER: 学习率 is too high" in muster("sweep", "status", sweep)


def test_the_submission_warns_of_a_trial_that_fits_no_node(bench):
    bench.lead().jobs.show_nodes([Node("a", "a", {"CPU": 4.0})], NOW)
    [warning] = post(bench, "?dry_run=true", space={"resources.cpu": [1, 64]}).json()["warnings_parts"]
    assert (warning["values"]["number"], warning["values"]["why"]["kind"]) == (1, "warning_cluster_too_small")


def test_a_fine_tuning_request_under_job_is_refused_by_name(muster, tmp_path):
    (path := tmp_path / "sweep.yaml").write_text("job: {finetune: {model: m, data: d}}\nspace: {seed: [1]}")
    assert "move it to the top level" in muster("sweep", "submit", str(path), code=3)


def test_the_cli_sets_the_schedule_and_finds_a_sweep_by_a_unique_name(muster):
    options = "seed=1,2 --method halving --rungs 2 --factor 4 --seed 7 --set name=search"
    muster(*(submit := ["sweep", "submit", str(ROOT / "tests" / "programs" / "dense"), *options.split()]))
    muster("sweep", "pause", "search")
    found = json.loads(muster("sweep", "status", "search", "--json"))
    assert [found["phase"], *map(found["options"].get, ("rungs", "factor", "seed"))] == ["PAUSED", 2, 4, 7]
    assert "seed=1,2 is replaced" in muster(*submit, "seed=3,4")
    assert "matches 2 sweeps" in muster("sweep", "cancel", "search", code=3)


def test_export_prefers_a_job_to_a_sweep_of_the_same_name_and_warns(bench, muster, tmp_path):
    sweep = post(bench).json()["id"]
    export = ["export", SPEC["name"], str(tmp_path / "job.zip")]
    assert "has no winner" in muster(*export, code=3)
    job = bench.submit().json()["id"]
    assert f"use {sweep}" in (output := muster(*export))
    assert f"job {job} has no checkpoint" in output


def test_a_job_is_exported_from_a_service_without_the_sweep_routes(bench, muster, tmp_path, monkeypatch):
    monkeypatch.setattr(Client, "sweeps", lambda self, _: self._call("GET", "/v1/no-such-route"))
    muster("export", bench.submit().json()["id"], str(path := tmp_path / "job.zip"))
    assert path.exists()
