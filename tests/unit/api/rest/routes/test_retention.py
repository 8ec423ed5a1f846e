"""Retention rules: the decision, its clock, enforcement by housekeeping, and the commands."""

import json
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from api.cli import cleanup as commands
from api.cli import shell
from api.client import Client
from service.control.lifecycle.retention import MAX_INTERVAL, EndedJob, RetentionClock, Rule, decide_retention
from service.control.state.job import Phase
from service.housekeeping.tasks import clean_up, purge_deleted_jobs
from service.store import tables as t
from service.store.access.audit_log import AuditLogFilter
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import (
    SHARD,
    clean_up_after,
    end,
    execute,
    let_pass,
    list_ids,
    save,
    submit,
    write_lines,
)
from tests.support.builders import NOW
from workers.common.storage.checkpoints.lineage import read_lineage, save_folder
from workers.common.storage.checkpoints.verifying import find

DAY = timedelta(days=1)
YEAR = timedelta(days=365)
JOB = EndedJob("j", "job", "default", Phase.FAILED, NOW, is_prunable=True)
RULE = "/v1/teams/default/retention"
slow = pytest.mark.slow


@pytest.fixture
def both(tmp_path, database):
    made = Bench(tmp_path, database)
    yield made
    made.close()


@pytest.fixture
def muster(bench, monkeypatch):
    """Run a command against the test API, optionally as if on a terminal."""
    client = Client("http://muster", "")
    client._http = bench.operator
    for module in (commands, shell):
        monkeypatch.setattr(module, "connect", lambda: client)

    def run(*arguments, answer=None):
        monkeypatch.setattr(commands, "sys", Mock(stdin=Mock(isatty=lambda: answer is not None)))
        return CliRunner().invoke(shell.app, arguments, input=answer)

    return run


def list_logged(bench):
    entries = bench.backend.audit_log.search(AuditLogFilter(user="retention"), 100)
    return sorted((entry["action"], entry["target"].split()[0], entry["team"]) for entry in entries)


@pytest.mark.parametrize(
    ("rule", "changes", "action"),
    [
        (Rule(), {}, "keep"),
        (Rule(failed_days=7), {}, "delete"),
        (Rule(failed_days=7), {"ended": NOW + timedelta(seconds=1)}, "keep"),
        (Rule(failed_days=0, checkpoint_days=-1), {}, "keep"),
        (Rule(succeeded_days=1, cancelled_days=1), {}, "keep"),
        (Rule(failed_days=1, checkpoint_days=1), {"labels": frozenset({"keep"})}, "keep"),
        (Rule(failed_days=1), {"is_exporting": True}, "keep"),
        (Rule(failed_days=8, checkpoint_days=7), {}, "prune"),
        (Rule(checkpoint_days=7), {"is_prunable": False}, "keep"),
    ],
)
def test_decision_a_week_after_the_end(rule, changes, action):
    assert decide_retention(replace(JOB, **changes), rule, RetentionClock(NOW + 7 * DAY)).action == action


def test_clock_jumps_never_age_a_job():
    jumped = RetentionClock(NOW).advance(NOW + YEAR).advance(NOW + YEAR + MAX_INTERVAL)
    assert jumped.measure_age(NOW - DAY) == DAY + 2 * MAX_INTERVAL
    assert jumped.measure_age(NOW + YEAR) == MAX_INTERVAL
    corrected = jumped.advance(NOW + MAX_INTERVAL)
    assert corrected == RetentionClock(NOW + MAX_INTERVAL, ())
    assert RetentionClock(NOW).advance(NOW - YEAR).advance(NOW).measure_age(NOW - DAY) == timedelta()


@slow
def test_rules_delete_old_jobs_with_one_audit_entry_each(both):
    for team in ("follows", "overrides"):
        both.add_team(team)
    old = end(both, submit(both), "FAILED")
    cancelled = end(both, submit(both))
    labelled = end(both, submit(both, labels={"keep": "yes"}), "FAILED")
    waiting = submit(both)
    follows, overrides = (end(both, submit(both), team=team) for team in ("follows", "overrides"))
    clean_up_after(both, days=400)
    assert len(list_ids(both)) == 6, "there is no rule by default"
    young = end(both, submit(both), "FAILED")
    assert both.user.put(RULE, json={"failed_days": 7}).json()["due_count"] == 1
    both.operator.put("/v1/teams/overrides/retention", json={})
    due = both.operator.put("/v1/retention", json={"cancelled_days": 1}).json()["due"]
    assert [job["id"] for job in due] == [follows]
    assert follows not in both.user.get("/v1/retention").text
    clean_up_after(both, days=6)
    clean_up(both.backend)
    assert list_ids(both) == [cancelled, labelled, waiting, overrides, young]
    assert list_logged(both) == [("delete job", f"job={old}", "default"), ("delete job", f"job={follows}", "follows")]


@slow
def test_a_forward_clock_jump_deletes_nothing(both):
    job = end(both, submit(both))
    both.user.put(RULE, json={"cancelled_days": 2})
    clean_up(both.backend)
    both.now += YEAR
    assert both.user.get(RULE).json()["due"] == []
    clean_up(both.backend)
    clean_up_after(both, days=1)
    assert list_ids(both) == [job]
    clean_up_after(both, days=1)
    assert list_ids(both) == []


@slow
def test_pruning_keeps_the_final_and_best_checkpoints_and_survives_a_crash(both, monkeypatch):
    job = submit(both)
    for step, best in ((2, 2), (4, 4), (6, 4), (8, 4), (10, 4)):
        save(both, job, step, best)
    both.storage.delete(f"{save_folder(job, 10, 1)}/piece")  # step 8 is now the latest intact one
    child = submit(both, start_from={"job": end(both, job), "step": 2})
    both.user.put(RULE, json={"checkpoint_days": 3})
    with monkeypatch.context() as patch:
        patch.setattr("service.housekeeping.deletion.retire", Mock(side_effect=OSError))
        clean_up_after(both, days=3)
    clean_up(both.backend)
    assert [entry.step for entry in read_lineage(both.storage, job)] == [4, 8, 10]
    assert [row["step"] for row in both.backend.queries.checkpoints(job) if row["is_deleted"]] == [2, 6]
    assert len(both.storage.list(f"jobs/{job}/saves")) == 2
    assert (find(both.storage, job, "best").step, find(both.storage, child, None).step) == (4, 2)
    assert (list_logged(both), both.user.get(RULE).json()["due"]) == (
        [("prune checkpoints", f"job={job}", "default")],
        [],
    )


@slow
def test_invalid_or_unauthorized_rules_are_rejected(bench):
    bench.add_team("other")
    for body in [{"failed_days": value} for value in (0, -1, 0.5, True, "7", 10**30)] + [{"failed": 7}]:
        answer = bench.user.put(RULE, json=body)
        assert (answer.status_code, answer.json()["errors"][0]["field"]) == (422, *body)
    assert bench.user.put("/v1/retention", json={"failed_days": 1}).status_code == 403
    assert bench.user.put("/v1/teams/other/retention", json={"failed_days": 1}).status_code == 404
    assert bench.operator.put("/v1/teams/nobody/retention", json={"failed_days": 1}).status_code == 404
    assert {item["source"] for item in bench.operator.get("/v1/retention").json()["items"]} == {"none"}


@slow
def test_rows_are_deleted_with_their_team(both):
    both.add_team("other")
    both.operator.put("/v1/teams/other/retention", json={"failed_days": 1})
    clean_up(both.backend)
    execute(both, sa.delete(t.teams).where(t.teams.c.name == "other"))
    both.add_team("other")
    assert both.operator.get("/v1/teams/other/retention").json()["source"] == "none"
    assert both.backend.cleanup.usage.read_totals() == {"default": 0}


@slow
def test_retention_commands(bench, muster):
    job = end(bench, submit(bench), "FAILED")
    let_pass(bench, days=10)

    def read_rule():
        [shown] = json.loads(muster("retention", "show", "--team", "default", "--json").output)
        return shown["source"], {name: days for name, days in shown["rule"].items() if days}

    assert job in muster("retention", "set", "--failed", "7", "--dry-run").output
    assert muster("retention", "set", "--failed", "7", answer="n\n").exit_code == 1
    assert [muster("retention", "set", "--failed", text).exit_code for text in ("0", "12h", "")] == [2, 2, 2]
    assert read_rule() == ("none", {})
    muster("retention", "set", "--cluster", "--failed", "7", "--cancelled", "30d")
    assert job in muster("retention", "show", "--dry-run").output
    muster("retention", "set", "--failed", "never", "--checkpoints", "2")
    assert read_rule() == ("team", {"cancelled_days": 30, "checkpoint_days": 2})
    muster("retention", "clear", answer="y\n")
    assert read_rule() == ("cluster", {"failed_days": 7, "cancelled_days": 30})


@slow
def test_delete_command(bench, muster):
    first, second = (end(bench, submit(bench, name=name)) for name in ("第一", "second"))
    waiting = submit(bench)
    assert muster("delete", first, answer="n\n").exit_code == 1
    assert [muster("delete", first, other).exit_code for other in ("unknown", "j", "")] == [3, 3, 3]
    assert len(list_ids(bench)) == 3
    assert muster("delete", "第一", first, answer="y\n").exit_code == 0
    assert muster("delete", waiting, second, "--yes", answer="n\n").exit_code == 3
    assert list_ids(bench) == [waiting]


@slow
def test_delete_names_the_branches_that_lose_their_earlier_curves(bench, muster):
    parent = submit(bench)
    bench.save(parent)
    child = submit(bench, start_from={"job": parent})
    assert child in muster("delete", end(bench, parent), answer="n\n").stderr
    assert "note" not in muster("delete", parent, end(bench, child), answer="n\n").stderr


@slow
def test_storage_usage_counts_shared_files_once_and_caches_ended_jobs(both, monkeypatch):
    def measure(client=both.user):
        usage = client.get("/v1/storage").json()
        return {
            row.get("id") or row["team"]: (row["checkpoints"], row["bundles"]) for row in usage["teams"] + usage["jobs"]
        }

    both.add_team("other")
    source = submit(both)
    shard = len(SHARD)
    code = len(both.data)
    save(both, source, 2)
    save(both, end(both, source), 4)
    let_pass(both, hours=1)
    assert measure() == {"default": (2 * shard, code), source: (2 * shard, code)}
    child = end(both, submit(both, start_from={"job": source}))
    foreign = end(both, submit(both, start_from={"job": source}), team="other")
    let_pass(both, hours=1)
    assert measure() == {"default": (2 * shard, code), source: (2 * shard, code), child: (0, 0)}
    assert measure(both.operator)[foreign] == (shard, code)
    assert both.user.get("/v1/storage", params={"team": "other"}).status_code == 404
    monkeypatch.setattr(both.storage, "scan", Mock(side_effect=AssertionError))
    both.user.delete(f"/v1/jobs/{source}")
    assert measure() == {"default": (shard, code), child: (shard, code)}
    clean_up(both.backend)
    manifest = both.storage.size(f"jobs/{child}/lineage/00000001.json")
    assert both.backend.cleanup.usage.read_totals()["default"] == shard + code + manifest


@slow
def test_storage_usage_command(bench, muster):
    job = submit(bench)
    bench.storage.put(f"jobs/{job}/files/.hidden", bytes(3 << 19))
    assert muster("storage", "usage").output.count("1.5MiB") == 4


def test_a_cutoff_skips_the_gaps():
    clock = RetentionClock(NOW).advance(NOW + YEAR).advance(NOW + YEAR + 2 * DAY).advance(NOW + YEAR + 2 * DAY)
    assert clock.measure_age(clock.find_cutoff(30)) == 30 * DAY


@slow
def test_limits_come_from_the_team_then_the_cluster_then_the_defaults(bench, muster):
    def read_limits():
        return [
            (item["limits"]["log_mib_per_hour"], item["limits"]["input_days"])
            for item in bench.user.get("/v1/retention").json()["items"]
        ]

    assert read_limits() == [(32, 3), (32, 3)]
    muster("retention", "set", "--failed", "7")
    muster("retention", "set", "--cluster", "--log-rate", "64", "--unused-inputs", "9")
    assert read_limits() == [(64, 9), (64, 9)]
    muster("retention", "clear")
    assert "128MiB" in muster("retention", "set", "--log-rate", "128MiB").output
    assert read_limits() == [(64, 9), (128, 9)]
    muster("retention", "set", "--log-rate", "default")
    assert read_limits() == [(64, 9), (64, 9)]
    assert "add --cluster" in muster("retention", "set", "--audit", "1").output
    assert [muster("retention", "set", "--log-rate", text).exit_code for text in ("never", "0", "2000")] == [2, 2, 3]
    assert bench.user.put(RULE, json={"audit_days": 1}).status_code == 422


@slow
def test_audit_entries_deliveries_and_inputs_expire_as_configured(both, monkeypatch):
    prune = Mock()
    monkeypatch.setattr(both.backend.outbox, "prune", prune)
    both.upload()
    both.operator.put("/v1/retention", json={"input_days": 500})
    clean_up(both.backend)
    clean_up_after(both, days=400)
    assert (len(both.backend.audit_log.search(AuditLogFilter(), 9)), len(both.storage.list("bundles"))) == (2, 1)
    prune.assert_called_with(both.now - 30 * DAY)
    both.operator.put("/v1/retention", json={"audit_days": 300, "delivery_days": 2})
    clean_up(both.backend)
    prune.assert_called_with(both.now - 2 * DAY)
    assert both.storage.list("bundles") == []
    both.now += YEAR  # a clock jump
    clean_up(both.backend)
    assert [entry["action"] for entry in both.backend.audit_log.search(AuditLogFilter(), 9)] == ["PUT /v1/retention"]


@slow
def test_logs_count_toward_storage_and_are_deleted_only_with_their_job(both):
    kept, other = (end(both, submit(both, labels=labels)) for labels in ({"keep": "incident"}, {}))
    for job in (kept, other):
        write_lines(both, job, "loss", "损失")
    clean_up_after(both, days=400)
    usage = both.user.get("/v1/storage").json()
    assert [row["logs"] for row in usage["teams"] + usage["jobs"]] == [24, 12, 12]
    assert usage["teams"][0]["total"] == len(both.data) + 24
    both.user.put(RULE, json={"cancelled_days": 1})
    clean_up(both.backend)
    purge_deleted_jobs(both.backend)
    assert [both.backend.cleanup.measure_log(job) for job in (kept, other)] == [12, 0]
