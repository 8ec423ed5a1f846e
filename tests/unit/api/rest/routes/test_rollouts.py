"""What the API and the CLI show of a job that trains on its own completions."""

import csv
import io
import json
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from api.cli import read, shell
from api.cli.follow import progress_items
from api.client import Client
from tests.support.api.ended_jobs import end, submit
from tests.support.builders import NOW
from workers.common.storage.artifacts import rollouts
from workers.common.storage.artifacts.rollouts import ShownCompletion, ShownGroup, put_shown_group
from workers.common.storage.folder import FolderStorage
from workers.common.wire.reports import Record

METRICS = {"loss": 0.0, "reward": 0.25, "completion_length": 9.5, "truncated_fraction": 0.5, "entropy": 2.0}
HOSTILE = "=1+1\x1b[2J\x1b]0;title\x07<b>[/b]\nexact 1"


def store_steps(bench, job, steps, *, is_committed=True):
    for step in steps:
        worse = ShownCompletion(HOSTILE, 16, True, {"exact": 0.0, "format": None}, -0.7)
        better = ShownCompletion(f"answer {step}", 3, False, {"exact": 1.0, "format": 0.5}, 0.7)
        put_shown_group(bench.storage, job, ShownGroup(step, f"<i>Q{step}</i>", [worse, better]))
    if is_committed:
        bench.lead().bulk.keep(
            job, [Record("metric", 1, step, *each) for step in steps for each in METRICS.items()], NOW
        )


@pytest.fixture
def client(bench, monkeypatch):
    made = Client("http://muster", "unused")
    made._http = bench.user
    monkeypatch.setattr(read, "connect", lambda: made)
    return made


def run(*argv, code=0):
    result = CliRunner().invoke(shell.app, argv)
    assert result.exit_code == code, result.output
    return result


def test_only_committed_steps_are_listed(bench, client):
    def list_steps(**query):
        return [row["step"] for row in client.rows(job, "rollouts", **query)]

    job = submit(bench)
    store_steps(bench, job, [100_000], is_committed=False)
    assert list_steps() == list_steps(tail=True) == []
    store_steps(bench, job, range(99_996, 100_000))
    assert list_steps(limit=2) == [99_996, 99_997]
    assert list_steps(after=99_997) == list_steps(tail=True, limit=2) == [99_998, 99_999]
    end(bench, job, step=99_999)
    bench.lead().bulk.rewind(job, 99_997)  # as after a failed audit
    assert list_steps(tail=True) == [99_996, 99_997]
    assert list_steps(after=99_997) == []


def test_a_damaged_or_huge_record_is_reported_and_a_page_is_bounded(bench, client, monkeypatch):
    monkeypatch.setattr(rollouts, "MAX_SHOWN_BYTES", 50_000)
    valid = b'{"step":99,"prompt":"%s","completions":[]}'
    nested = b'{"other":' + b"[" * 20_000
    damaged = [b"", b"[]", valid % b"\xff", valid % b"\\ud800", b'{"prompt":1}', nested, valid % (b"x" * 50_000)]
    job = submit(bench)
    store_steps(bench, job, range(1, 10))
    for step, data in enumerate([valid % b"Q", *damaged], 1):
        bench.storage.replace(rollouts._locate_group(job, step), [data])
    first, *others = client.rows(job, "rollouts")
    assert (first["step"], first["prompt"], first["error"]) == (1, "Q", "")
    assert [row["error_parts"]["kind"] for row in others] == ["rollouts_unreadable"] * len(damaged)
    assert [row["step"] for row in client.rows(job, "rollouts", tail=True)] == [8, 9]
    assert "step 2" in run("metrics", job, "--completions", "--step", "2", code=shell.REFUSED).stderr
    exported = run("metrics", job, "--completions", "--csv")
    assert exported.stderr.count("warning") == len(damaged)
    assert [row["step"] for row in csv.DictReader(io.StringIO(exported.stdout))] == ["9", "9"]


def test_a_replay_lists_only_the_rewards_of_its_steps(tmp_path):
    storage = Mock(wraps=FolderStorage(tmp_path))
    keys = [rollouts.locate_rewards("j", step, name) for step in range(1, 6) for name in ("train", "validation")]
    for key in keys:
        storage.put(key, b"{}")
    assert rollouts.list_reward_keys(storage, "j", 2, 3) == keys[2:6]
    assert rollouts.list_reward_keys(storage, "without-rollouts", 1, 1000) == []
    listed = [FolderStorage(tmp_path).list(*call.args) for call in storage.list.call_args_list]
    assert listed == [keys[2:4], keys[4:6], []]


def test_the_cli_prints_completions_as_inert_text(bench, client):
    job = submit(bench)
    run("metrics", job, "--completions", code=shell.REFUSED)
    store_steps(bench, job, [2, 3])
    assert run("metrics", job, "--completions").stdout.splitlines() == [
        "step 3  prompt",
        "  | <i>Q3</i>",
        "",
        "exact 1  format 0.5  advantage +0.7  tokens 3",
        "  | answer 3",
        "",
        "exact 0  format -  advantage -0.7  tokens 16 (truncated)",
        "  | =1+1�]0;title�<b>[/b]",
        "  | exact 1",
    ]
    [row] = json.loads(run("metrics", job, "--completions", "--step", "2", "--json").stdout)
    assert (row["step"], row["completions"][0]["text"]) == (2, HOSTILE)
    header, first, *others = csv.reader(io.StringIO(run("metrics", job, "--completions", "--csv").stdout))
    assert header[-2:] == ["rewards/exact", "rewards/format"]
    assert first == ["2", "<i>Q2</i>", "'=1+1�]0;title�<b>[/b]\nexact 1", "16", "True", "-0.7", "0.0", ""]
    assert [cells[0] for cells in others] == ["2", "3", "3"]
    for options in ("--completions --step 1", "--completions --step 4", "--step 2", "--completions --name kl"):
        run("metrics", job, *options.split(), code=shell.REFUSED)


def test_the_reward_takes_the_place_of_the_loss(bench, client):
    def list_jobs():
        return [line.split()[5:7] for line in run("jobs").stdout.splitlines()]

    job = submit(bench)
    store_steps(bench, job, [1])
    result = {"weights_sha256": "ab", "evaluation": {"eval_reward": 0.75}}
    end(bench, job, "SUCCEEDED", step=1, metrics=METRICS | {"eval_reward": 0.5, "eval_entropy": 1.0}, result=result)
    assert progress_items(client.job(job))[-3:] == ["reward 0.25", "eval_reward 0.5", "completion_length 9.5"]
    status = run("status", job).stdout.splitlines()
    others, omitted, hint = status[status.index("reward 0.25  eval_reward 0.75") + 1 :][:3]
    assert others == "completion_length 9.5  entropy 2  loss 0  truncated_fraction 0.5"
    assert omitted.startswith("and 1 more")
    assert "--completions" in hint
    assert run("metrics", job).stdout.splitlines()[1].split()[0] == "reward"
    assert list_jobs()[0] == ["reward", "age"]
    end(bench, submit(bench), step=1, metrics={"loss": 2.5})
    assert sorted(list_jobs()) == [["-", "2.5"], ["0.25", "-"], ["reward", "loss"]]
