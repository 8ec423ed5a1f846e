"""Columns, sorting and filters of job listings, and the editing of labels and notes."""

import base64
import json

import pytest
import sqlalchemy as sa

from service.housekeeping import retention
from service.store.access.audit_log import AuditLogFilter
from tests.support.api.ended_jobs import clean_up_after, end, execute, let_pass, list_ids, save, submit
from tests.unit.api.cli import test_everyday_commands
from tests.unit.api.rest.routes import test_retention
from workers.common.storage.checkpoints.verifying import find_intermediate

both = test_retention.both
muster = test_everyday_commands.muster


def list_pages(bench, **query):
    """List jobs one per page, so that every value passes through a cursor."""
    jobs = []
    cursor = ""
    while cursor is not None:
        page = bench.user.get("/v1/jobs", params=query | {"limit": 1, "cursor": cursor}).raise_for_status().json()
        jobs = jobs + page["jobs"]
        cursor = page["next"]
        assert len({job["id"] for job in jobs}) == len(jobs)
    return jobs


def list_sorted(bench, sort):
    name = sort.removeprefix("-")
    return [job["columns"][name] for job in list_pages(bench, sort=sort, column=name)]


def edit(bench, job, **body):
    return bench.user.patch(f"/v1/jobs/{job}", json=body)


def test_metrics_sort_across_pages_with_nan_and_missing_values_last(both):
    name = '验证/"top.1"'
    for value in (10, "nan", 2, None, "inf", 1e-9, 2, "-inf", None):
        end(both, submit(both), metrics={} if value is None else {name: value})
    end(both, submit(both), "SUCCEEDED", metrics={name: 99}, result={"evaluation": {name: -3}})
    numbers = ["-inf", -3, 1e-9, 2, 2, 10, "inf"]
    last = ["nan", None, None]
    assert list_sorted(both, f"metrics.{name}") == numbers + last
    assert list_sorted(both, f"-metrics.{name}") == numbers[::-1] + last


def test_a_bare_nan_of_an_earlier_release_sorts_last(bench):
    submit(bench)
    execute(bench, sa.text("""UPDATE jobs SET metrics = '{"loss": NaN}'"""))
    end(bench, submit(bench), metrics={"loss": 1})
    assert list_sorted(bench, "-metrics.loss") == [1, "nan"]


def test_nested_parameters_of_mixed_types_and_plain_fields_sort(both):
    long = "🙂" * 3000
    for index, value in enumerate(("adam", 10, long, [1, 2], 0.5, None)):
        end(both, submit(both, params={"a.b": {"c": value}}, seed=index), step=12 - 2 * index)
    assert list_sorted(both, "params.a.b.c") == [0.5, 10, [1, 2], "adam", long, None]
    assert list_sorted(both, "-params.a.b.c") == [10, 0.5, long, "adam", [1, 2], None]
    assert list_sorted(both, "-spec.seed") == [5, 4, 3, 2, 1, 0]
    assert [job["step"] for job in list_pages(both, sort="step")] == [2, 4, 6, 8, 10, 12]
    assert both.user.get("/v1/jobs").json()["suggested_columns"] == ["params.a.b.c", "spec.seed"]
    hidden = both.member("eve", "other").get("/v1/jobs?sort=spec.seed").json()
    assert hidden["jobs"] == hidden["suggested_columns"] == []


def test_invalid_columns_and_cursors_are_refused(both):
    job = both.submit().json()["id"]
    for part in ("events", "logs"):  # a time in milliseconds is a valid id, although beyond 32 bits
        assert both.user.get(f"/v1/jobs/{job}/{part}?after=1700000000000").json() == {"items": []}
    queries = [{"column": "loss"}, {"column": "metrics."}, {"sort": "--name"}, {"sort": "probe.a"}]
    for sort, value in (("step", "a"), ("step", 1 << 40), ("owner", 1), ("metrics.a", 10**400)):
        cursor = base64.urlsafe_b64encode(json.dumps([sort, value, "j1"]).encode()).decode()
        queries.append({"cursor": cursor, "sort": sort})
    for query in queries:
        assert both.user.get("/v1/jobs", params=query).json()["errors"][0]["field"] == next(iter(query))


def test_edits_are_merged_filtered_and_audited(both):
    job = submit(both, labels={"a": "1", "b": "2"})
    _ = submit(both)
    before = both.user.get(f"/v1/jobs/{job}").json()["etag"]
    assert edit(both, job, note="a baseline").json()["etag"] != before
    edited = edit(both, job, labels={"a": None, "实验": "一", "keep": ""}).json()
    assert (edited["spec"]["labels"], edited["note"]) == ({"b": "2", "实验": "一", "keep": ""}, "a baseline")
    for query in ({"label": "实验=一"}, {"label": ["keep", "b=2"]}, {"text": "BASELINE"}):
        assert [found["id"] for found in list_pages(both, **query)] == [job]
    assert list_pages(both, label="a") == list_pages(both, label="b=") == []
    entries = both.backend.audit_log.search(AuditLogFilter(user="user"), 100)
    assert [entry["target"] for entry in entries if entry["action"] == "PATCH /v1/jobs/{job}"] == [job, job]


def test_an_invalid_edit_changes_nothing(bench):
    job = submit(bench, labels={f"k{index}": "v" * 1030 for index in range(999)})
    before = bench.user.get(f"/v1/jobs/{job}").json()
    for labels in ({"a": "", "b": ""}, {"a": "v" * 60_000}, {"": "a"}, {"a=b": ""}, {"a": "\0"}, {"a": 1}):
        assert edit(bench, job, labels=labels, note="new").status_code == 422
    assert {edit(bench, job, note=note).status_code for note in ("\0", "n" * 2001)} == {422}
    assert bench.user.get(f"/v1/jobs/{job}").json() == before


@pytest.mark.parametrize("labels", [{}, {"a": "1"}])
def test_submissions_and_clones_stay_idempotent_after_edits(bench, labels):
    def clone():
        return bench.user.post(f"/v1/jobs/{job}/clone", json={}, headers={"idempotency-key": "c"}).json()["id"]

    job = submit(bench, key="k", labels=labels)
    copy = clone()
    for target, value in ((job, "2"), (job, "3"), (copy, "4")):
        edit(bench, target, labels={"a": value}).raise_for_status()
    assert (bench.submit(key="k", labels=labels).json()["id"], clone()) == (job, copy)
    assert bench.submit(key="k", labels={"a": "2"}).status_code == 409
    assert bench.submit(key="k", labels=labels, seed=7).status_code == 409


@pytest.mark.parametrize("period", ["cancelled_days", "checkpoint_days"])
def test_keep_protects_a_job_that_retention_has_already_selected(bench, period):
    back = bench.backend
    job = end(bench, submit(bench))
    for step in (1, 2):
        save(bench, job, step)
    bench.operator.put(test_retention.RULE, json={period: 1}).raise_for_status()
    let_pass(bench, days=2)
    clock = back.cleanup.retention.read_clock(bench.now)
    [(due, _)] = retention.find_due(back, back.cleanup.retention.load_rules(), ["default"], clock)
    edit(bench, job, labels={"keep": ""})
    retention.apply_retention(back, clock, due)
    clean_up_after(bench, days=1)
    assert list_ids(bench) == [job]
    assert find_intermediate(bench.storage, job)
    edit(bench, job, labels={"keep": None})
    clean_up_after(bench, hours=1)  # an edit does not restart the retention period
    assert not (list_ids(bench) if period == "cancelled_days" else find_intermediate(bench.storage, job))


def test_the_cli_edits_sorts_and_shows_columns(bench, muster):
    ann = bench.member("ann", "default")
    foreign = submit(bench)
    for name, rate in (("slow", 0.1), ("fast", 0.5)):
        end(bench, submit(bench, by=ann, name=name, params={"lr": rate}, labels={"a": "1"}), metrics={"top 1": rate})
    assert muster("edit", foreign, "slow", "fast", "--label=keep=x", "--remove-label=a", "--note=hi").exit_code == 3
    listed = muster("ls", "--label=keep", "--sort", "-metrics.top 1", "-c", "params.lr", "-c", "labels", "-c", "note")
    assert [line.split()[5:] for line in listed.output.splitlines()] == [
        ["params.lr", "labels", "note", "metrics.top", "1"],
        ["0.5", "keep=x", "hi", "0.5"],
        ["0.1", "keep=x", "hi", "0.1"],
    ]
    assert "note: hi" in muster("status", "slow").output
    assert "metrics.typo" in muster("ls", "--sort=metrics.typo").stderr
    assert muster("edit", "slow").exit_code == muster("edit", "slow", "--label=a", "--remove-label=a").exit_code == 3
