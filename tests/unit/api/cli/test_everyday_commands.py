"""The help and the earlier names of commands, cancellation, the job list, and errors without tracebacks."""

import json
import re
import shlex
import textwrap
from datetime import UTC, datetime, timedelta

import pytest
import typer
from typer.testing import CliRunner

from api.cli.__main__ import app, main
from api.cli.overview import SECTIONS
from api.cli.render import job_row, job_text
from api.cli.usage_examples import EPILOGS, MAIN_OPTIONS
from api.client import Client
from service.control.scheduling.holders import Holder, held_by
from tests.support.api.still import JOB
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


def read_help(*words):
    result = CliRunner().invoke(app, words, env={"COLUMNS": "80"}, prog_name="muster")
    assert result.exit_code == 0, result.output
    return result.output


def test_the_first_help_fits_one_screen_and_names_the_full_list():
    lines = read_help("--help").splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert {"up", "finetune", "export", "submit", "scale"} <= {line.split()[0] for line in lines if line}
    assert "`muster help`" in "".join(lines)


def test_help_lists_every_command_in_its_section_on_one_line():
    lines = read_help("help").splitlines()
    start = next(index for index, line in enumerate(lines) if "Get started" in line)
    rows = [match[1] for line in lines[start:] if (match := re.match(r"│ (\S*)", line))]
    assert rows == [name for summaries in SECTIONS.values() for name in summaries], "add new commands to SECTIONS"
    assert rows == list(typer.main.get_command(app).commands), "add new commands to SECTIONS"


@pytest.mark.parametrize("command", ["team", "finetune", "pretrain", "clone", "up", "secret set"])
def test_help_shows_whole_options_in_80_columns_and_no_type_for_flags(command):
    text = read_help("help", *command.split())
    assert "--help" in text
    assert re.findall(r"<bool>|--\S*…|--weights|--go-on", text) == []
    assert ("--batch-size" in text) == (command in ("finetune", "pretrain"))


def test_the_main_options_come_first_and_the_example_last():
    commands = typer.main.get_command(app).commands
    for name, flags in MAIN_OPTIONS.items():
        options = [item for item in commands[name].params if item.param_type_name == "option"]
        assert {item.opts[0] for item in options if item.rich_help_panel is None} == set(flags)
    shown = [line[1:].rstrip() for line in read_help("export", "--help").splitlines()]
    assert "\n".join(shown).strip().endswith(EPILOGS["export"])


def test_the_examples_in_the_help_fit_80_columns_and_parse():
    commands = typer.main.get_command(app).commands
    text = "\n".join(EPILOGS.values())
    assert [line for line in text.splitlines() if len(line) > 78] == []
    examples = re.findall(r"(?m)^  (?:.*\| )?muster (.*)", text.replace("\\\n", ""))
    assert len(examples) > len(EPILOGS)
    for name, *words in (shlex.split(line, comments=True) for line in examples):
        context = typer.Context(commands[name], **commands[name].context_settings)
        _, unused, _ = commands[name].make_parser(context).parse_args(words)
        assert unused == []


def test_the_job_folder_in_the_help_of_submit_is_accepted(muster, tmp_path):
    folder = tmp_path / "my-job"
    folder.mkdir()
    for name, text in re.findall(r"my-job/(\S+):\n((?:  .*\n|\n)+)", EPILOGS["submit"]):
        (folder / name).write_text(textwrap.dedent(text))
    result = muster("submit", str(folder))
    assert result.stdout == "j1\n"
    assert "`muster scale j1 RANKS` sets 1 to 4 ranks" in result.stderr
    assert muster("submit", str(folder), "--json").stderr == ""
    assert "`muster run " in muster("submit", str(folder / "program.py")).stderr


def test_completion_and_suggestions_have_the_current_names_only():
    root = typer.main.get_command(app)

    def complete(command, prefix):
        return [item.value for item in command.shell_complete(typer.Context(command), prefix)]

    assert complete(root, "check") == ["checkpoints", "check"]
    assert complete(root.commands["token"], "") == ["create", "list", "delete"]
    assert complete(root.commands["pretrain"], "--weights") == []
    assert complete(root.commands["pretrain"], "--source") == ["--source-weights"]
    assert "Did you mean 'audit-log'" in CliRunner().invoke(app, ["auditlo"]).output


def test_an_earlier_name_has_the_same_output_and_exit_code(bench, muster):
    bench.submit(by=bench.member("ann", "default"))
    for earlier, current, argument in [("checkpoint", "save", "j1"), ("generations", "regroups", "missing")]:
        first, second = (muster(name, argument) for name in (earlier, current))
        assert (first.output, first.exit_code) == (second.output, second.exit_code)
        assert first.exit_code != 2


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
