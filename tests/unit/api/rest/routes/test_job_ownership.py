"""Team, owner and priority in the CLI and the SDK, clones with new data, and stored logins."""

import json
import os
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.cli.render import job_text, to_local_time
from api.client import Client
from api.credentials import save_login
from api.finetune.request import FinetuneRequest, build_spec
from tests.support.api.bench import SPEC
from tests.support.api.still import JOB


@pytest.fixture
def muster(bench, monkeypatch):
    monkeypatch.setenv("MUSTER_URL", "http://muster")
    monkeypatch.setenv("MUSTER_TOKEN", "unused")
    monkeypatch.setattr(Client, "__init__", lambda self, *_: setattr(self, "_http", bench.client("o" * 64)))

    def run(*argv):
        result = CliRunner().invoke(app, argv)
        assert result.exit_code == 0, result.output
        return result.stdout

    return run


@pytest.mark.slow
def test_options_reach_the_spec_and_filters_select_jobs(muster, bench, tmp_path):
    (tmp_path / "code" / "job.json").write_text(json.dumps(SPEC))
    muster("submit", str(tmp_path / "code"), "--team", "default", "--priority", "high", "--max-runtime", "2h")
    spec = json.loads(muster("clone", "j1", "--priority", "low", "--json"))["spec"]
    assert (spec["team"], spec["priority"], spec["max_runtime"]) == ("default", "low", 7200)
    bench.submit()
    assert "owner operator  team default  priority high" in muster("status", "j1")
    assert muster("jobs").split()[:5] == ["id", "name", "owner", "priority", "phase"]
    for option, expected in (("--mine", {"j1", "j2"}), ("--owner=user", {"j3"})):
        assert {job["id"] for job in json.loads(muster("jobs", option, "--team=default", "--json"))} == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:You should not use the 'timeout'")
def test_a_clone_uploads_data_only_if_it_creates_a_job(muster, bench, tmp_path):
    bench.submit()
    (tmp_path / "rows.csv").write_text("1,2\n")
    clone = ("clone", "j1", "--set", f"data.rows.csv={tmp_path / 'rows.csv'}", "--json")
    muster(*clone, "--dry-run")
    assert CliRunner().invoke(app, [*clone, "--set", "steps=-1"]).exit_code == 3
    assert bench.storage.list("uploads") == []
    assert list(json.loads(muster(*clone))["spec"]["data"]) == ["rows.csv"]


def test_finetune_options_become_spec_fields():
    spec = build_spec(FinetuneRequest(model="m", data=["/d.txt"], team="视觉", priority="low", max_runtime="1h"))
    assert (spec["team"], spec["priority"], spec["max_runtime"]) == ("视觉", "low", 3600)


def test_suspended_jobs_are_listed_by_their_own_phase(monkeypatch):
    waiting = JOB | {"phase": "WAITING"}
    jobs = [waiting, waiting | {"id": "j2", "is_suspended": True}, waiting | {"id": "j3", "desired_paused": True}]
    monkeypatch.setattr("api.cli.read.connect", lambda: SimpleNamespace(jobs=lambda **_: jobs))
    _, row = CliRunner().invoke(app, ["jobs", "--phase", "suspended"]).output.splitlines()
    assert row.split()[:3] == ["j2", "n", "SUSPENDED"]


@pytest.mark.parametrize("is_suspended", [True, False])
def test_resume_promises_nothing_for_a_suspended_job(monkeypatch, is_suspended):
    status = JOB | {"phase": "WAITING", "is_suspended": is_suspended}
    monkeypatch.setattr("api.cli.jobs.connect", lambda: SimpleNamespace(wish=lambda *_: status))
    result = CliRunner().invoke(app, ["resume", "j1"])
    assert result.exit_code == 0, result.output
    assert ("resumes automatically" in result.output, "resume requested" in result.output) == (
        is_suspended,
        not is_suspended,
    )


def test_older_servers_get_no_new_parameters_and_need_no_new_fields():
    queries = []
    client = SimpleNamespace(_call=lambda *_, params: queries.append(params) or {"jobs": [JOB], "next": None})
    (job,) = Client.jobs(client, team=None)
    assert queries == [{"limit": 100, "cursor": ""}]
    assert "owner" not in job_text(job)


@pytest.mark.parametrize(("fraction", "microseconds"), [("", 0), (".5", 500_000), (".1234567", 123_456)])
def test_timestamps_parse_with_any_precision(fraction, microseconds):
    assert to_local_time(f"1970-01-02T00:00:00{fraction}Z").timestamp() == 86_400 + microseconds / 1e6


def test_up_and_down_address_the_local_home_despite_a_stored_login(monkeypatch, tmp_path):
    for name in ("MUSTER_HOME", "MUSTER_URL", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    save_login(os.environ, "http://127.0.0.1:1", "token")
    started = []
    monkeypatch.setattr("service.install.lifetime.start_detached", started.append)
    monkeypatch.setattr("api.cli.full.admin.wait_until_ready", lambda *_: None)
    assert "other commands use http://127.0.0.1:1;" in CliRunner().invoke(app, ["up"]).stderr
    assert started == [tmp_path / ".muster"]
    assert CliRunner().invoke(app, ["down"]).output == "not up\n"
