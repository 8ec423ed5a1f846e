"""CLI error reporting for local validation and rejected requests."""

import io
import os
import re
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import httpx
import pytest
from rich.console import Console
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli import shell
from api.cli.follow import follow_drill
from api.cli.render import drill_text, event_lines, job_row, job_text, sparkline, table
from api.cli.shell import app, out
from api.client import Client, NotReachable
from service.control.scheduling.holders import Holder, held_by
from service.settings import ROOT, load_settings
from tests.support.api.still import JOB, client_of_a_still_job
from workers.common.local_spec import LocalFailed
from workers.common.messages.reason import Reason, parts_of

SLOW_IMPORTS = ("workers.common.spec.model", "structlog", "sqlalchemy", "numpy", "ray", "mindspore")
"""Each would add at least a tenth to the startup time of every command."""


def test_the_version_is_that_of_the_project() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert CliRunner().invoke(app, ["--version"]).output.startswith(f"muster {declared} (MindSpore 2.")


@pytest.mark.slow
def test_modules_in_the_working_directory_do_not_shadow_the_cli(tmp_path: Path) -> None:
    made = re.search(r"printf '(.+)' .+> \$\(BIN\)/muster", (ROOT / "Makefile").read_text())
    assert made is not None
    (tmp_path / "muster").write_text(
        made[1].replace("\\n", "\n").replace("$$", "$") % (ROOT, Path(sys.executable).parent)
    )
    for name in ("api", "service", "workers"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the project that uses Muster has this name, too')")
    command = ["sh", "muster", "local", "--help"]
    environment = os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "--scratch" in done.stdout
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert imported & {"typer", *SLOW_IMPORTS} == {"typer"}, "import these in the commands that need them"


def test_sparkline_shows_gaps_and_constant_values() -> None:
    assert sparkline([0.0, None, 7.0]) == "▁ █"
    assert sparkline([3.0, 3.0]) == "▁▁"
    assert sparkline([]) == ""


@pytest.mark.parametrize(
    "arguments",
    [
        ["jobs"],
        ["status", "j1"],
        ["submit", "SPEC"],
        ["scale", "j1", "2"],
        ["leave", "j1", "0"],
        ["nodes"],
        ["logs", "j1"],
        ["metrics", "j1"],
        ["pause", "j1"],
        ["clone", "j1"],
        ["top"],
    ],
)
def test_without_a_service_each_command_says_how_to_start_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str]
) -> None:
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    (tmp_path / "job.yaml").write_text("name: x")
    answer = CliRunner().invoke(app, [str(tmp_path) if part == "SPEC" else part for part in arguments])
    assert (answer.exit_code, "start it with `muster up`" in answer.output.replace("\n", " ")) == (4, True)


def printed(rows: list[dict[str, Any]], columns: str, width: int) -> list[str]:
    console = Console(width=width, record=True, file=io.StringIO())
    console.print(table(rows, columns.split()))
    return [line.rstrip() for line in console.export_text().splitlines()]


def test_a_list_of_nodes_fits_a_narrow_terminal() -> None:
    node = {
        "name": "127.0.0.1",
        "id": "aff06a912afa" + "d" * 44,
        "is_alive": True,
        "seen": "2026-12-09T15:39:36.6Z",
        "total": {"CPU": 2.0, "memory": 1e10},
        "ranks": 2,
    }
    shown = " ".join(printed([node], "name id is_alive total ranks seen", 80))
    assert all(part in shown for part in ("127.0.0.1", "aff06a912afa…", "CPU=2", "memory=1e+10", "2026-12-09 15:39:36"))


def test_a_long_event_keeps_its_lines_whole() -> None:
    line = '  File "/home/somebody/.muster/jobs/j1/code-0a1b/program.py", line 50, in build'
    event = {"id": 7, "at": "2026-12-09T15:39:36Z", "generation": 1, "kind": "EVIDENCE", "text": f"rank 0:\n{line}"}
    assert [text.split() for text in event_lines([event])][1] == [
        "7",
        "2026-12-09",
        "15:39:36",
        "1",
        "EVIDENCE",
        "rank",
        "0:",
    ]
    assert list(event_lines([event]))[-1].endswith(line)


def test_status_and_events_show_the_error_code() -> None:
    parts = {"kind": "of_rank", "values": {"why": {"kind": "refused_empty", "values": {}}}}
    assert "cause [refused_empty]\ndetail" in job_text(JOB | {"reason": "cause\ndetail", "reason_parts": parts})
    assert "[" not in job_text(JOB)
    event = {"id": 1, "at": JOB["as_of"], "generation": 1, "kind": "FAILED", "text": "cause", "text_parts": parts}
    assert list(event_lines([event]))[1].endswith("cause [refused_empty]")


def test_user_text_is_not_interpreted_as_markup() -> None:
    text = "ValueError: bad [/tag] in [red]data[/red] :warning:"
    assert text in " ".join(printed([{"text": text}], "text", 200))
    with out.capture() as captured:
        out.print(text)
    assert captured.get().strip() == text


def test_a_list_of_jobs_keeps_to_one_line_a_job_however_long_a_reason_is() -> None:
    reason = "USER: it broke\n" + "a long story\n" * 50
    job = JOB | {"name": "regress", "phase": "FAILED", "steps_total": 0, "reason": reason}
    console = Console(width=100, record=True, file=io.StringIO())
    console.print(table([job_row(job)], ["id", "name", "phase", "ranks", "generation", "step", "reason"]))
    lines = console.export_text().splitlines()
    assert [line.split() for line in lines] == [
        ["id", "name", "phase", "ranks", "generation", "step", "reason"],
        ["j1", "regress", "FAILED", "0", "1", "3", "USER:", "it", "broke"],
    ]


def test_list_shows_the_demand_and_status_shows_the_holders() -> None:
    room = Reason.all(["1 CPU per rank", Reason.of("free", rooms=["0 CPUs on node-a"])])
    holder = Holder("j2", "digits", ranks=3, pinned=None, initial=2, min_ranks=1)
    reason = held_by(Reason.of("needs", ranks=2, room=room), "j1", [holder])
    job = JOB | {"reason": reason, "reason_parts": parts_of(reason), "step": 0, "steps_total": 0}
    assert job_row(job)["reason"] == "needs 2 ranks with 1 CPU per rank"
    assert job_row(job | {"reason_parts": None})["reason"] == reason, "whoever else says so"


@pytest.mark.parametrize("command", ["status", "generations"])
def test_generation_reason_and_outcome_are_distinct(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    row = {"number": 2, "outcome": "HANG", "why": "1 rank more", "seconds": {"form": 0.5, "all": 9.0}}

    class Told:
        def job(self, name: str) -> dict[str, Any]:
            return JOB

        def rows(self, name: str, part: str) -> list[dict[str, Any]]:
            return [row] if part == "generations" else []

    monkeypatch.setattr("api.cli.read.connect", lambda: Told())
    lines = [line.split() for line in CliRunner().invoke(app, [command, "j1"]).output.splitlines()]
    head, told = next(pair for pair in pairwise(lines) if pair[0][:1] == ["number"])
    assert (head[-1], told[-3:]) == ("start_reason", ["1", "rank", "more"])


def test_wait_times_out_without_changes() -> None:
    client = client_of_a_still_job()
    with pytest.raises(TimeoutError, match=r"did not end within 0\.2 s"):
        client.wait("j1", 0.2)
    client.close()


def test_watch_tolerates_an_api_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """The job continues during the outage."""
    monkeypatch.setattr("api.client.RETRY_SECONDS", 0.0)
    view = {"id": "j1", "etag": "1.1"}
    answers: Iterator[httpx.Response | Exception] = iter(
        [
            httpx.Response(200, json=view | {"phase": "RUNNING"}),
            httpx.Response(503, json={"detail": "try again"}),
            httpx.ConnectError("it starts anew"),
            httpx.Response(200, json=view | {"phase": "SUCCEEDED"}),
            httpx.ConnectError("nothing is there"),
        ]
    )

    def answer(request: httpx.Request) -> httpx.Response:
        found = next(answers)
        if isinstance(found, Exception):
            raise found
        return found

    client = Client("http://muster", "t")
    client._http = httpx.Client(base_url="http://muster", transport=httpx.MockTransport(answer))
    assert client.wait("j1")["phase"] == "SUCCEEDED"
    with pytest.raises(NotReachable):
        client.wait("j1")
    client.close()


@pytest.mark.parametrize(("holds", "verdict"), [(False, "FAILED"), (None, "inconclusive"), (True, "passed")])
def test_inconclusive_drill_ends_with_a_report(holds: bool | None, verdict: str) -> None:
    strike = {
        "fault": "kill",
        "host": 3,
        "at": "2026-12-09T15:39:36Z",
        "found": 0.05,
        "back": 0.1,
        "redone": 0,
        "said": "",
    }
    report = {
        "id": 1,
        "ended": "2026-12-09T15:39:36Z",
        "twin": None,
        "equals_twin": None,
        "holds": holds,
        "seed": 7,
        "strikes": [] if holds is None else [strike],
        "steps_redone": 0,
        "each_sample_once": holds,
    }

    class Drilled:
        def drills(self, name: str) -> list[dict[str, Any]]:
            return [report]

        def job(self, name: str) -> dict[str, Any]:
            return {"phase": "SUCCEEDED", "step": 5}

    found = follow_drill(cast(Client, Drilled()), "j1", 1, Console(file=io.StringIO()))
    text = drill_text(found)
    assert verdict in text.splitlines()[0]
    assert ("| kill | 3 | 0.05 | 0.1 | 0 |" in text) == (holds is not None)


def test_only_up_checks_for_a_free_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`muster configure` must keep the port of an API that is already running, here or elsewhere."""
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        database = f"postgresql+psycopg:///d?host={tmp_path}"
        words = ["configure", "--ray", "head:6379", "--database", database, "--port", str(port)]
        for more in ([], ["--name", "muster.example"]):
            done = CliRunner().invoke(app, [*words, *more] if not more else [*words[:-2], *more])
            assert done.exit_code == 0, done.output
            assert load_settings(tmp_path).api_port == port
        refused = CliRunner().invoke(app, ["up", "--port", str(port)])
        assert refused.exit_code != 0
        assert f"port {port} is in use" in str(refused.exception) + refused.output


def test_in_a_narrow_terminal_numbers_keep_all_digits(monkeypatch: pytest.MonkeyPatch) -> None:
    printed = io.StringIO()
    monkeypatch.setattr(shell, "out", Console(file=printed, width=30))
    shell.show([{"rank": 1, "pid": 1234567, "node": "127.0.0.1", "state": "training"}], "rank pid node state", False)
    assert printed.getvalue().splitlines()[1].split() == ["1", "1234567", "127.0.0.1", "training"]


def test_dry_run_reports_the_graph_folder_or_the_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Checking:
        def submit(self, *_: Any) -> dict[str, Any]:
            return {"id": None, "warnings": []}

    def fail(*_: Any) -> int:
        raise LocalFailed("the build failed: program.py, line 3: no such layer")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("api.cli.jobs.connect", lambda: Checking())
    (tmp_path / "job.yaml").write_text("name: x")
    alone = CliRunner().invoke(app, ["submit", ".", "--graphs"])
    assert (alone.exit_code, "requires --dry-run" in alone.output) == (3, True)
    monkeypatch.setattr("workers.tools.dump_graphs.dump_graphs", lambda *_: 12)
    kept = CliRunner().invoke(app, ["submit", ".", "--dry-run", "--graphs"])
    assert (kept.exit_code, f"12 IR files written to {tmp_path}/graphs-" in kept.output) == (0, True)
    monkeypatch.setattr("workers.tools.dump_graphs.dump_graphs", fail)
    failed = CliRunner().invoke(app, ["submit", ".", "--dry-run", "--graphs"])
    assert (failed.exit_code, "error: the build failed: program.py, line 3" in failed.output) == (3, True)
