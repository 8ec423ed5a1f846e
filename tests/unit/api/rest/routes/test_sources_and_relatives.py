"""What the API and the CLI report about the sources of a mixture, and about a job's ancestors and branches."""

import csv
import math

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from api.cli import read, shell
from api.client import Client
from service.store import tables as t
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import end, execute, submit
from tests.support.builders import NOW
from workers.common.wire.reports import Record

ODD = '代码/"c++", [/b]'
TOKENS = 1_234_567_890_123
LATEST = {"token_budget": 2e12, "tokens_trained": 1e12, "tokens_per_second": 1234567.8, "mfu": 0.4123, "loss": 2.5}
METRICS = {
    "eval_loss": 2.0,
    "eval_loss/other": 7.0,
    **{"source_share/web": 0.25, "source_epochs/web": 0.5, "eval_loss/web": math.nan},
    **{f"source_share/{ODD}": 0.75, f"source_epochs/{ODD}": 3.0, f"source_tokens/{ODD}": TOKENS},
    **{f"eval_loss/{ODD}": 1.5, f"eval_top/5/{ODD}": 0.9},
}


@pytest.fixture
def bench(tmp_path, database):
    made = Bench(tmp_path, database)
    yield made
    made.close()


def test_sources_have_their_latest_values_and_can_be_left_out(bench, monkeypatch):
    job = submit(bench)
    earlier = [Record("metric", 1, 10, name, 0.0) for name in METRICS]
    bench.lead().bulk.keep(job, earlier + [Record("metric", 1, 11, *item) for item in METRICS.items()], NOW)
    end(bench, job, step=11, steps_total=20, metrics=LATEST | {f"eval_loss/{ODD}": 1.5})
    client = Client("http://muster", "unused")
    client._http = bench.user
    odd, web = client.rows(job, "sources")
    evaluation = {"evaluation": {"eval_loss": 1.5, "eval_top/5": 0.9}, "non_finite": {}}
    assert odd == {"name": ODD, "step": 11, "share": 0.75, "epochs": 3.0, "tokens": TOKENS, **evaluation}
    assert (web["tokens"], web["evaluation"], web["non_finite"]) == (None, {"eval_loss": None}, {"eval_loss": "nan"})

    def list_names(**query):
        return {row["name"] for row in client.rows(job, "metrics", buckets=2, **query)}

    assert list_names() == METRICS.keys()
    assert list_names(source="") == {"eval_loss", "eval_loss/other"}
    assert list_names(source=["", ODD]) == {name for name in METRICS if not name.endswith("/web")}

    def run(*argv):
        result = CliRunner().invoke(shell.app, argv)
        assert result.exit_code == 0, result.output
        return [" ".join(line.split()) for line in result.output.splitlines()]

    monkeypatch.setattr(read, "connect", lambda: client)
    status = run("status", job)
    assert status[1].startswith("step 11/20 ranks")
    assert {
        "tokens 1,234,567,890,123 of 2,000,000,000,000 1,234,568 tokens/s MFU 41.2%",
        "loss 2.5",
        f"{ODD} 75% 1,234,567,890,123 3 1.5 0.9 11",
        "web 25% - 0.5 nan - 11",
    } <= set(status)
    assert [f"source_tokens/{ODD}", "11", f"{TOKENS}.0", "1"] in csv.reader(run("metrics", job, "--csv"))
    end(bench, job, metrics={"tokens_per_second": 900.0, "mfu": 0.02})  # as in fine-tuning, which has no budget
    assert "900 tokens/s MFU 2.0%" in run("status", job)


@pytest.mark.parametrize(("column", "phase"), [("desired_paused", "PAUSED"), ("is_suspended", "SUSPENDED")])
def test_a_relative_has_the_phase_that_its_own_status_shows(bench, monkeypatch, column, phase):
    parent = submit(bench)
    bench.save(parent)
    child = submit(bench, start_from={"job": parent, "step": 4})
    execute(bench, sa.update(t.jobs).filter_by(id=parent).values({"phase": "WAITING", column: True}))
    client = Client("http://muster", "unused")
    client._http = bench.user
    monkeypatch.setattr(read, "connect", lambda: client)
    lines = CliRunner().invoke(shell.app, ["status", child]).output.splitlines()
    assert [line.split()[-1] for line in lines if line.startswith("ancestor")] == [phase]


def test_relatives_omit_hidden_and_deleted_jobs(bench):
    alice = bench.member("alice", "vision")
    bench.add_team("nlp")

    def branch(parent, step=4):
        bench.save(parent)
        return submit(bench, by=alice, start_from={"job": parent, "step": step})

    def list_relatives(job, client=alice):
        rows = client.get(f"/v1/jobs/{job}/relatives").json()["items"]
        return [(row["id"], row["relation"], row["branch_step"]) for row in rows]

    root = submit(bench, by=alice)
    parent = branch(root)
    child = branch(parent, None)
    assert list_relatives(parent) == [(root, "ancestor", 4), (child, "branch", None)]
    started = {"state": "LIVE", "hosts": [], "why": "", "secret": "", "addresses": [], "seconds": {}}
    execute(bench, sa.insert(t.generations).values(job=child, number=1, from_step=4, planned_at=NOW, **started))
    assert list_relatives(child) == [(parent, "ancestor", 4), (root, "ancestor", 4)]
    execute(bench, sa.update(t.jobs).filter_by(id=parent).values(team="nlp"))
    assert list_relatives(child) == list_relatives(root) == []
    assert list_relatives(root, bench.operator) == [(parent, "branch", 4)]
    bench.operator.delete(f"/v1/jobs/{end(bench, parent)}").raise_for_status()
    assert list_relatives(child, bench.operator) == []
