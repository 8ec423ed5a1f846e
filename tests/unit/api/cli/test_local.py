"""`muster local` reports its outcome once, in the same way as `muster submit --follow`."""

import json
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import Result as Ended
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli.shell import app
from workers.common.local_spec import LocalFailed
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Failure, RankReport, Result
from workers.local import LocalResult, ProgressPrinter, _raise_failures

JOB = "name: x\nprogram: program:build\nshard_batch: 4\nsteps: 3\n"
LEFT = Result(3, 12, {"eval_accuracy": 0.97}, "ab" * 32, "", 1)
REPORT = RankReport(metrics={"loss": 0.25}, seconds={f"part_{number}": 1.0 for number in range(40)})


def local(folder: Path, monkeypatch: pytest.MonkeyPatch, end: LocalResult | LocalFailed, *more: str) -> Ended:
    def run(fields: dict[str, Any], code: Path, ranks: int, scratch: Path, told: Any, wrote: Any) -> LocalResult:
        wrote(0, "Traceback: ValueError: a bug")
        if isinstance(end, LocalFailed):
            raise end
        return end

    monkeypatch.setattr("workers.local.run_local", run)
    (folder / "job.yaml").write_text(JOB)
    return CliRunner().invoke(app, ["local", str(folder), *more])


def test_result_is_summarized_or_printed_as_json(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    end = LocalResult(LEFT, (), (REPORT, REPORT), 1)
    done = local(tmp_path, monkeypatch, end, "--ranks", "2")
    assert done.exit_code == 0
    assert done.stdout.splitlines() == [
        "step 3  samples 12  ranks 2  0 s",
        "loss 0.25",
        f"weights_sha256 {LEFT.weights_sha256}",
    ]
    body = json.loads(local(tmp_path, monkeypatch, end, "--json").stdout)
    assert (body["evaluation"], len(body["rank_seconds"])) == ({"eval_accuracy": 0.97}, 2)


def test_failure_is_printed_once_and_differs_from_a_refusal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = LocalFailed("rank 0 failed at step 1: ValueError: a bug\nTraceback: ValueError: a bug")
    failed = local(tmp_path, monkeypatch, bug)
    assert (failed.exit_code, failed.output.count("Traceback")) == (1, 1)
    assert failed.output.splitlines()[-1] == "failed: rank 0 failed at step 1: ValueError: a bug"
    refused = local(tmp_path, monkeypatch, bug, "--set", "steps")
    assert (refused.exit_code, refused.output.splitlines()) == (
        3,
        ["error: --set steps: it must be KEY=VALUE, for example steps=100"],
    )


def test_failure_is_printed_as_json_with_its_code(tmp_path, monkeypatch):
    why = Reason.of("refused_raised", entry="program:build", type="ValueError", why="a bug")
    rank = SimpleNamespace(report=RankReport(failure=Failure("user", why, "Traceback", 0)))
    with pytest.raises(LocalFailed) as caught:
        _raise_failures([rank], tmp_path)
    failed = local(tmp_path, monkeypatch, caught.value, "--json")
    expected = {"phase": "FAILED", "reason": f"rank 0 failed at step 0: {why}", "reason_parts": why.parts}
    assert (failed.exit_code, json.loads(failed.stdout)) == (1, expected)


def test_unchanged_progress_is_printed_once(monkeypatch, capsys):
    monkeypatch.setattr("workers.local.time", SimpleNamespace(monotonic=count(step=2).__next__))
    progress = ProgressPrinter()
    for step in (1, 1, 1, 2):
        progress.show(RankReport(state="training", step=step, steps_total=2))
    assert capsys.readouterr().err.splitlines() == ["training  step 1/2", "training  step 2/2"]


def test_help_text_is_user_facing() -> None:
    told = CliRunner().invoke(app, ["local", "--help"], env={"COLUMNS": "200"}).output
    assert "Train a job on this machine without the service" in told
    assert all(word in told for word in ("--ranks", "--set", "--scratch", "--json"))
    assert "SQL" not in told
