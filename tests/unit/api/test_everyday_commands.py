"""The command list of `muster --help`, cancellation, the job list, and errors without tracebacks."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest
import typer
from typer.testing import CliRunner

from api.cli.__main__ import app, main
from api.cli.overview import SECTIONS, UNLISTED
from api.cli.render import job_row, job_text
from api.client import Client
from service.control.scheduling.holders import Holder, held_by
from tests.unit.api.still import JOB
from workers.common.errors import StorageError
from workers.common.messages.reason import Reason


@pytest.fixture
def muster(bench, monkeypatch):
    """Run a command as the team member ann."""
    token = bench.member("ann", "default").headers["authorization"].split()[1]
    monkeypatch.setenv("MUSTER_URL", "http://muster")
    monkeypatch.setenv("MUSTER_TOKEN", "unused")
    monkeypatch.setattr(Client, "__init__", lambda self, *_: setattr(self, "_http", bench.client(token)))
    return lambda *argv: CliRunner().invoke(app, argv)


def test_help_lists_every_command_in_its_section_on_one_line():
    lines = CliRunner().invoke(app, ["--help"], env={"COLUMNS": "80"}).output.splitlines()
    start = next(index for index, line in enumerate(lines) if "Get started" in line)
    rows = [match[1] for line in lines[start:] if (match := re.match(r"│ (\S*)", line))]
    assert rows == [name for summaries in SECTIONS.values() for name in summaries], "add new commands to SECTIONS"


@pytest.mark.parametrize("command", ["", "team", "finetune", "pretrain", "clone", "up", "secret set"])
def test_help_shows_whole_options_in_80_columns_and_no_type_for_flags(command):
    text = CliRunner().invoke(app, [*command.split(), "--help"], env={"COLUMNS": "80"}).output
    assert "--help" in text
    assert re.findall(r"<bool>|--\S*…", text) == []
    assert ("--batch-size" in text) == (command in ("finetune", "pretrain"))


def test_each_hidden_command_is_named_in_the_help_of_a_listed_one():
    commands = typer.main.get_command(app).commands
    twins = UNLISTED | {"ls": "jobs", "stop": "cancel", "nodes": "node"}
    assert {name for name, command in commands.items() if command.hidden} == twins.keys()
    for hidden, listed in twins.items():
        command = commands[listed].commands["list"] if listed == "node" else commands[listed]
        assert f"`muster {hidden}`" in f"{command.help} {command.epilog}"


def test_cancel_takes_several_jobs_and_records_who_cancelled(bench, muster):
    ann = bench.member("ann", "default")
    for name, client in (("first", ann), ("foreign", bench.user), ("third", ann)):
        bench.submit(name=name, by=client)
    result = muster("cancel", "first", "foreign", "j3", "j1")
    assert result.stdout.splitlines() == ["first (j1): cancellation requested", "third (j3): cancellation requested"]
    assert (result.exit_code, result.stderr[:11]) == (3, "error (403)")
    assert json.loads(muster("cancel", "j1", "--json").stdout) == ann.get("/v1/jobs/j1").json()
    bench.operator.post("/v1/jobs/j2/cancel")
    assert "cancellation requested by ann at " in muster("status", "j1").stdout
    assert "cancellation requested by operator at " in muster("status", "j2").stdout


def test_the_job_list_has_age_and_loss():
    created = (datetime.now(UTC) - timedelta(hours=2)).isoformat()
    row = job_row(JOB | {"created": created, "metrics": {"loss": 0.25}})
    assert (row["age"], row["loss"]) == ("2 h 0 min", 0.25)


def test_a_status_with_thousands_of_metrics_is_short_and_has_the_loss():
    metrics = {f"expert_load_{index}": 1.0 for index in range(6144)} | {"loss": 0.25}
    text = job_text(JOB | {"metrics": metrics})
    assert len(text) < 2000
    assert "loss 0.25" in text
    assert "6,095 more" in text


@pytest.mark.parametrize(("step", "total", "shown"), [(0, 0, None), (7, 0, "7"), (0, 12, "0/12")])
def test_an_unknown_step_count_is_omitted(step, total, shown):
    job = JOB | {"step": step, "steps_total": total}
    assert job_row(job)["step"] == shown
    assert job_text(job).splitlines()[1].startswith(f"step {shown}  " if shown else "ranks 0")


@pytest.mark.parametrize(("ranks", "pinned"), [(1, None), (3, None), (3, 3)])
def test_a_waiting_job_suggests_no_command_on_a_job_of_someone_else(ranks, pinned):
    reason = held_by(Reason.of("needs", ranks=1, room=""), "j1", [Holder("j2", "other", ranks, pinned, 2, 1)])
    assert "(j2)" in reason
    assert "muster " not in reason


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (StorageError("no space"), 3),
        (KeyError("id"), "unexpected error: KeyError: 'id'\nset MUSTER_DEBUG=1 to see the traceback"),
    ],
)
def test_errors_show_no_traceback(monkeypatch, error, status):
    def connect():
        raise error

    monkeypatch.setattr("api.cli.read.connect", connect)
    monkeypatch.setattr("sys.argv", ["muster", "jobs"])
    monkeypatch.setattr("sys.excepthook", None)  # Typer replaces it
    monkeypatch.delenv("MUSTER_DEBUG", raising=False)
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == status
