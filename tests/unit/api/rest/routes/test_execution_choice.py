"""Ranks learn whether the user chose graph mode, however the job was created."""

import json

import sqlalchemy as sa

from service.control.effects import work_of
from service.store import tables
from service.store.engine import writing
from tests.unit.api.cli import test_aliases
from tests.unit.api.rest.routes import test_sweeps

muster = test_aliases.muster


def is_default(bench, job):
    return work_of(bench.lead().jobs.load(job).snapshot.job, 1, "").is_execution_default


def test_the_choice_is_stored_and_inherited_and_clients_see_graph_mode(bench, muster):
    unset, chosen = (bench.submit(key=str(fields), **fields).json() for fields in ({}, {"execution": "graph"}))
    assert bench.submit(key="{}").json()["id"] == unset["id"]
    listed = bench.user.get("/v1/jobs?column=spec.execution").json()["jobs"]
    shown = [unset["spec"], bench.user.get(f"/v1/jobs/{unset['id']}").json()["spec"], *(job["spec"] for job in listed)]
    assert {spec["execution"] for spec in shown} == {job["columns"]["spec.execution"] for job in listed} == {"graph"}

    def clone(source, *options):
        return json.loads(muster("clone", source["id"], "--json", *options))["id"]

    reset = bench.user.post(f"/v1/jobs/{chosen['id']}/clone", json={"execution": None}).json()["id"]
    assert [is_default(bench, job) for job in (unset["id"], clone(unset, "--set=seed=1"), reset)] == [True] * 3
    explicit = chosen["id"], clone(chosen), clone(unset, "--set=execution=graph")
    assert [is_default(bench, job) for job in explicit] == [False] * 3


def test_a_sweep_passes_the_choice_to_its_trials(bench):
    for fields in ({}, {"execution": "graph"}):
        source = bench.submit(**fields).json()["id"]
        of_job = bench.user.post("/v1/sweeps", json={"job": source, "space": {"params.rate": [1, 2]}})
        for sweep in (test_sweeps.post(bench, job=fields), of_job):
            trials = bench.user.get(f"/v1/jobs?label=sweep={sweep.json()['id']}").json()["jobs"]
            assert {is_default(bench, job["id"]) for job in trials} == {not fields}


def test_the_jobs_of_earlier_releases_count_as_having_chosen_graph_mode(bench):
    submitted = bench.submit().json()
    oldest = {name: value for name, value in submitted["spec"].items() if name != "execution"}
    for stored in (submitted["spec"], oldest):
        with writing(bench.engine) as connection:
            connection.execute(sa.update(tables.jobs).values(spec=stored))
        assert not is_default(bench, submitted["id"])
