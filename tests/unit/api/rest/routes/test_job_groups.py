"""Job listings with one row per sweep, and the jobs' training time."""

from dataclasses import replace

import pytest

from service.control.state.job import GenerationState
from service.store.job_state.sweeps import NewRun
from tests.support.api.ended_jobs import end, submit
from tests.support.builders import at, live, spec
from tests.unit.api.cli.test_job_status import update
from tests.unit.api.rest.routes import test_retention
from tests.unit.api.rest.routes.test_job_table import list_pages
from tests.unit.api.rest.routes.test_profiles import running

both = test_retention.both
OPTIONS = {"metric": "loss", "mode": "min", "rungs": 1, "factor": 3, "parallel": 8}


def store_jobs(bench):
    """Store the sweeps a and b, and the jobs j1 and j2. Steps equal losses, and b2 has neither."""
    for sweep in "ab":
        runs = [NewRun(f"{sweep}{number}", number, 0, {}, spec()) for number in range(3)]
        row = {"id": sweep, "name": f"sweep {sweep}", "owner": "user", "team": "default"}
        bench.backend.sweeps.create(row | {"created": bench.now, "options": OPTIONS}, runs)
    submit(bench, labels={"sweep": "a"})  # as a trial's clone has
    submit(bench)
    for job, loss in {"a0": 5, "a1": 1, "a2": 8, "b0": 3, "b1": 6, "j1": 2, "j2": 7}.items():
        end(bench, job, "FAILED" if job in ("a0", "j2") else "CANCELLED", step=loss, metrics={"loss": loss})


@pytest.mark.slow
def test_a_sweep_is_listed_once_at_its_first_matching_job(both):
    def list_ids(**query):
        return [job["id"] for job in list_pages(both, group="sweep", **query)]

    store_jobs(both)
    assert list_ids(sort="metrics.loss") == ["a1", "j1", "b0", "j2"]
    assert list_ids(sort="-metrics.loss") == list_ids(sort="-step") == ["a2", "j2", "b1", "j1"]
    assert list_ids(sort="step") == ["b2", "a1", "j1", "j2"]
    assert list_ids() == ["j2", "j1", "b2", "a2"]
    for sort in ("step", "metrics.loss"):
        assert list_ids(sort=sort, phase="FAILED") == ["a0", "j2"]
        assert list_ids(sort=sort, sweep="a") == ["a1"]
    page = both.user.get("/v1/jobs?group=sweep&phase=CANCELLED&phase=WAITING").json()
    counts = {sweep: summary["jobs"] for sweep, summary in page["sweeps"].items()}
    assert counts == {"a": {"CANCELLED": 2}, "b": {"CANCELLED": 2, "WAITING": 1}}
    assert page["sweeps"]["a"].items() >= {"name": "sweep a", "phase": "RUNNING", "started": None}.items()


def test_the_default_listing_has_every_job_and_other_teams_see_no_sweep(bench):
    store_jobs(bench)
    page = bench.user.get("/v1/jobs").json()
    trials = {job["id"]: job["trial"] for job in page["jobs"]}
    assert (len(trials), page["sweeps"]) == (8, {})
    assert (trials["b1"], trials["j1"]) == ({"sweep": "b", "number": 1}, None)
    assert [job["id"] for job in list_pages(bench, sweep="a")] == ["a2", "a1", "a0"]
    hidden = bench.member("outsider", "other").get("/v1/jobs?group=sweep&sweep=a").json()
    assert (hidden["jobs"], hidden["sweeps"]) == ([], {})


def test_training_time_excludes_the_time_between_generations(bench):
    job = running(bench)
    ended = replace(live(), state=GenerationState.ENDED, ended_at=at(3), ended_step=5, outcome="PAUSED")
    assert update(bench, job, ended)["training_seconds"] == 3
    assert update(bench, job, live(2, live_at=at(8)))["training_seconds"] == 5  # the update is at 10 s
    assert bench.user.get(f"/v1/jobs/{submit(bench)}").json()["training_seconds"] is None


def test_events_are_filtered_by_kind(bench):
    job = submit(bench)
    bench.user.post(f"/v1/jobs/{job}/pause")
    assert [event["kind"] for event in bench.user.get(f"/v1/jobs/{job}/events?kind=PAUSE").json()["items"]] == ["PAUSE"]
