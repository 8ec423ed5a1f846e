"""Submission of the bundled examples."""

from pathlib import Path

import pytest

from api.rest.routes import examples
from tests.support.api.bench import Bench


def test_a_user_submits_the_example_once(bench: Bench) -> None:
    key = {"idempotency-key": "one click"}
    made = bench.user.post("/v1/examples/digits", headers=key)
    assert (made.status_code, made.json()["spec"]["name"]) == (201, "digits")
    assert bench.user.post("/v1/examples/digits", headers=key).json()["id"] == made.json()["id"]
    assert [job["name"] for job in bench.user.get("/v1/jobs").json()["jobs"]] == ["digits"]


def test_missing_example_reports_its_expected_path(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(examples, "EXAMPLES", tmp_path)
    refused = bench.user.post("/v1/examples/digits")
    assert (refused.status_code, str(tmp_path / "digits") in refused.json()["detail"]) == (404, True)
    assert bench.user.get("/v1/jobs").json()["jobs"] == []
