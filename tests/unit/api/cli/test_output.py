"""CLI output is complete and machine-readable."""

import csv
import json
from typing import Any

import pytest
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli.shell import app
from tests.support.api.still import JOB
from tests.support.messages import has_code

Json = dict[str, Any]


class Told:
    """A fake API for a job with 25,000 log lines and one metric, which returns at most 10,000 lines per request."""

    def rows(self, name: str, part: str, **query: Any) -> list[Json]:
        if part == "metrics":
            return [{"name": 'top,"5"', "step": 0, "value": 0.5, "generation": 1}] if query["after"] < 0 else []
        if part != "logs":
            return []
        assert query["limit"] <= 10_000, "the API refuses more"
        end = query.get("before") or 25_001
        at = {"at": "2026-12-09T15:39:36Z", "generation": 1, "rank": 0}
        return [{"id": number, "text": f"line {number}", **at} for number in range(max(1, end - query["limit"]), end)]

    def submit(self, *_: Any) -> Json:
        return {"id": "j1", "spec": {}, "warnings": []}

    def watch(self, name: str, every: float) -> list[Json]:
        return [JOB]


@pytest.fixture(autouse=True)
def _connected(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("read", "jobs"):
        monkeypatch.setattr(f"api.cli.{module}.connect", lambda: Told())


@pytest.mark.parametrize("count", [3, 12_000, 90_000])
def test_log_line_limit_is_respected(count: int) -> None:
    lines = CliRunner().invoke(app, ["logs", "j1", "-n", str(count)]).output.splitlines()
    there = range(max(1, 25_001 - count), 25_001)
    assert [line.rpartition(" ")[2] for line in lines] == [str(number) for number in there]


def test_the_default_log_line_limit_is_stated() -> None:
    result = CliRunner().invoke(app, ["logs", "j1"])
    assert (len(result.stdout.splitlines()), "--tail" in result.stderr) == (100, True)


def test_a_metric_may_have_a_comma_in_its_name() -> None:
    rows = csv.reader(CliRunner().invoke(app, ["metrics", "j1", "--csv"]).output.splitlines())
    assert list(rows) == [["name", "step", "value", "generation"], ['top,"5"', "0", "0.5", "1"]]


def test_followed_submission_prints_only_json_on_stdout(tmp_path: Any) -> None:
    (tmp_path / "job.yaml").write_text("name: x")
    done = CliRunner().invoke(app, ["submit", str(tmp_path), "--follow", "--json"])
    assert json.loads(done.stdout)["id"] == "j1"
    assert has_code(done.stderr, "done")
