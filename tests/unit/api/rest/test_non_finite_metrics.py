"""Infinite and NaN metrics stay distinguishable in the REST API and the CLI."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from api.cli import read, shell
from api.cli.render import job_row, metric_row
from api.client import Client
from service.control.lifecycle.draft import Decision
from tests.support.builders import NOW
from workers.common.wire.reports import Record

SERIES = {"down": "1.0 2.0 -inf", "gap": "1.0 2.0 nan", "loss": "1.0 inf 3.0", "up": "inf inf inf"}


def store_metrics(bench, series=SERIES):
    """Submit a job with these values per metric, from step 1, and return its id."""
    job = bench.submit().json()["id"]
    stores = bench.lead()
    records = [
        Record("metric", 1, step, name, float(value))
        for name, values in series.items()
        for step, value in enumerate(values.split(), 1)
    ]
    stores.bulk.keep(job, records, NOW)
    latest = {name: values.split()[-1] for name, values in series.items()}
    latest |= {name: float(text) for name, text in latest.items() if text[-1].isdigit()}
    known = stores.jobs.load(job)
    stores.jobs.commit(known, Decision(replace(known.snapshot.job, metrics=latest), None, ()), NOW)
    return job


def get_strict_json(bench, path):
    return json.loads(bench.user.get(path).text, parse_constant=pytest.fail)


def test_api_returns_null_and_names_the_value(bench):
    job = store_metrics(bench)
    for status in get_strict_json(bench, f"/v1/jobs/{job}"), get_strict_json(bench, "/v1/jobs")["jobs"][0]:
        assert status["metrics"] == {"down": None, "gap": None, "loss": 3.0, "up": None}
        assert status["non_finite_metrics"] == {"down": "-inf", "gap": "nan", "up": "inf"}
    points = get_strict_json(bench, f"/v1/jobs/{job}/metrics?after=2")["items"]
    assert [(point["value"], point["non_finite"]) for point in points] == [
        (None, {"value": "-inf"}),
        (None, {"value": "nan"}),
        (3.0, {}),
        (None, {"value": "inf"}),
    ]
    down, gap, *_ = get_strict_json(bench, f"/v1/jobs/{job}/metrics?buckets=1")["items"]
    assert (down["min"], down["max"], down["mean"]) == (None, 2.0, None)
    assert down["non_finite"] == {"min": "-inf", "mean": "-inf"}
    assert (gap["mean"], gap["non_finite"], gap["count"], gap["nan_count"]) == (1.5, {}, 3, 1)


def test_cli_prints_the_value(bench, monkeypatch):
    job = store_metrics(bench)
    client = Client("http://muster", "unused")
    client._http = bench.user
    monkeypatch.setattr(read, "connect", lambda: client)
    monkeypatch.setattr(shell, "connect", lambda: client)

    def run(*argv):
        result = CliRunner().invoke(shell.app, argv)
        assert result.exit_code == 0, result.output
        return result.output.splitlines()

    assert "down -inf  gap nan  loss 3  up inf" in run("status", job)
    assert [" ".join(line.split()) for line in run("metrics", job)[1:]] == [
        "down 3 -inf -inf 2 ▁█↓",
        "gap 3 nan 1 2 ▁█×",
        "loss 3 3 1 inf ▁↑█",
        "up 3 inf inf inf ↑↑↑",
    ]
    assert [line.split(",")[2] for line in run("metrics", job, "--csv")[-4:]] == ["-inf", "nan", "3.0", "inf"]
    assert job_row(client.job(job) | {"non_finite_metrics": {"loss": "inf"}})["loss"] == float("inf")


def test_cli_accepts_buckets_of_an_older_server():
    row = metric_row([{"name": "up", "step": 1, "min": None, "max": None, "mean": None}], {})
    assert row == {"metric": "up", "step": 1, "last": None, "min": None, "max": None, "curve": " "}
