"""Filtering, pagination and downsampling of jobs and their resources."""

import base64
import io
import json
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from service.control.state.job import Phase
from tests.support.api.bench import Bench, Json
from tests.support.builders import at
from workers.common.wire.reports import Record


@pytest.fixture
def bench(tmp_path: Path, database: str | None) -> Iterator[Bench]:
    """Run on both SQLite and PostgreSQL, because the SQL of these queries differs."""
    made = Bench(tmp_path, database)
    yield made
    made.close()


def names(answer: Any) -> list[str]:
    assert answer.status_code == 200, answer.text
    return [job["name"] for job in answer.json()["jobs"]]


def some(bench: Bench, count: int) -> None:
    for index in range(count):
        bench.now = at(index)
        bench.submit(name=f"job-{index}", labels={"team": "red" if index % 2 else "blue"})


def test_pagination_is_stable_under_inserts(bench: Bench) -> None:
    some(bench, 5)
    first = bench.user.get("/v1/jobs?limit=2")
    assert names(first) == ["job-4", "job-3"]
    bench.now = at(9)
    bench.submit(name="late")
    second = bench.user.get("/v1/jobs", params={"limit": 2, "cursor": first.json()["next"]})
    assert names(second) == ["job-2", "job-1"]
    last = bench.user.get("/v1/jobs", params={"limit": 2, "cursor": second.json()["next"]})
    assert (names(last), last.json()["next"]) == (["job-0"], None)


def test_jobs_are_found_by_phase_label_name_and_text(bench: Bench) -> None:
    some(bench, 4)
    assert names(bench.user.get("/v1/jobs?label=team=red")) == ["job-3", "job-1"]
    assert names(bench.user.get("/v1/jobs?name=job-2")) == ["job-2"]
    assert names(bench.user.get("/v1/jobs?text=OB-1")) == ["job-1"]
    assert names(bench.user.get("/v1/jobs?phase=RUNNING&phase=FAILED")) == []
    assert names(bench.user.get("/v1/jobs?phase=WAITING&sort=name&limit=2")) == ["job-0", "job-1"]


def test_invalid_list_query_names_its_field(bench: Bench) -> None:
    some(bench, 3)
    other = bench.user.get("/v1/jobs?limit=1&sort=name").json()["next"]
    for query, field in (
        ("cursor=zzz", "cursor"),
        (f"cursor={other}", "cursor"),
        ("label==red", "label"),
        ("phase=HAPPY", "phase.0"),
        ("sort=luck", "sort"),
    ):
        answer = bench.user.get(f"/v1/jobs?{query}")
        assert (answer.status_code, answer.json()["errors"][0]["field"]) == (422, field)


def test_retried_submission_creates_one_job(bench: Bench) -> None:
    first = bench.submit(key="k1")
    again = bench.submit(key="k1")
    assert (first.status_code, again.status_code) == (201, 200)
    assert first.json()["id"] == again.json()["id"]
    other = bench.submit(key="k1", steps=99)
    assert (other.status_code, "has another spec" in other.json()["detail"]) == (409, True)
    assert len(names(bench.user.get("/v1/jobs"))) == 1


def test_clone_applies_overrides(bench: Bench) -> None:
    bench.submit(seed=5)
    made = bench.user.post("/v1/jobs/j1/clone", json={"name": "again", "steps": None, "epochs": 3})
    assert made.status_code == 201
    spec = made.json()["spec"]
    assert (spec["name"], spec["epochs"], spec["steps"], spec["seed"]) == ("again", 3, None, 5)
    refused = bench.user.post("/v1/jobs/j1/clone", json={"colour": "red"})
    assert (refused.status_code, refused.json()["errors"][0]["field"]) == (422, "colour")
    assert bench.user.post("/v1/jobs/nobody/clone", json={}).status_code == 404


def test_unschedulable_job_is_accepted_with_a_warning(bench: Bench) -> None:
    bench.lead().jobs.show_nodes([node("a", 4.0)], bench.now)
    assert bench.submit().json()["warnings"] == []
    (warning,) = bench.submit(resources={"cpu": 100}).json()["warnings"]
    assert "until the cluster grows: it needs 1 rank with 100 CPUs per rank, but only 0 fit" in warning


def node(name: str, cpus: float) -> Any:
    from service.control.state.observation import Node

    return Node(name, name, {"CPU": cpus})


def test_pause_and_resume(bench: Bench) -> None:
    bench.submit()
    assert bench.user.post("/v1/jobs/j1/pause").json()["desired_paused"] is True
    assert bench.user.post("/v1/jobs/j1/pause").status_code == 202
    assert bench.user.post("/v1/jobs/j1/resume").json()["desired_paused"] is False
    kinds = [item["kind"] for item in bench.user.get("/v1/jobs/j1/events").json()["items"]]
    assert kinds == ["SUBMITTED", "PAUSE", "RESUME"], "a repeated request emits one event"
    answer = bench.user.post("/v1/jobs/j1/checkpoint")
    assert (answer.status_code, "is not training" in answer.json()["detail"]) == (409, True)


def test_failed_etag_query_does_not_block_later_polls(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    job = bench.submit().json()["id"]
    known = {"If-None-Match": bench.user.get(f"/v1/jobs/{job}").headers["etag"]}

    def broken(engine: object) -> None:
        raise UnicodeError("nobody thought of this")

    with monkeypatch.context() as patch:
        patch.setattr("service.store.job_state.queries.autocommit", broken)
        with pytest.raises(UnicodeError):
            bench.user.get(f"/v1/jobs/{job}", headers=known)
    assert bench.user.get(f"/v1/jobs/{job}", headers=known).status_code == 304


def test_metrics_are_downsampled(bench: Bench) -> None:
    bench.submit()
    records = [Record("metric", 1, step, "loss", float(step % 10)) for step in range(1, 1001)]
    bench.lead().bulk.take("j1", 1, 1000, records, bench.now)
    rows: list[Json] = bench.user.get("/v1/jobs/j1/metrics?buckets=10&name=loss").json()["items"]
    assert [(row["first"], row["step"], row["count"]) for row in rows] == [
        (100 * index + 1, 100 * index + 100, 100) for index in range(10)
    ]
    assert {(row["min"], row["max"], row["mean"]) for row in rows} == {(0.0, 9.0, 4.5)}
    part = bench.user.get("/v1/jobs/j1/metrics?after=10&until=12").json()["items"]
    assert [row["step"] for row in part] == [11, 12]


def test_logs_support_search_and_tail(bench: Bench) -> None:
    bench.submit()
    lines = [Record("line", 0, 0, text, at(index).timestamp()) for index, text in enumerate(("one", "two", "Three"))]
    bench.lead().bulk.take("j1", 1, 3, lines, bench.now)

    def texts(query: str) -> list[str]:
        return [row["text"] for row in bench.user.get(f"/v1/jobs/j1/logs?{query}").json()["items"]]

    assert texts("") == ["one", "two", "Three"]
    assert texts("tail=true&limit=1") == ["Three"]
    assert texts("search=THREE") == ["Three"]
    assert texts("after=2") == ["Three"]


def test_stream_sends_the_backlog_and_ends_with_the_job(bench: Bench) -> None:
    bench.submit()
    bench.user.post("/v1/jobs/j1/cancel")
    stores = bench.lead()
    before = stores.jobs.load("j1")
    stores.jobs.commit(before, ended(before, Phase.CANCELLED), bench.now)
    answer = bench.user.get("/v1/jobs/j1/stream")
    assert answer.headers["content-type"].startswith("text/event-stream")
    kinds = [line.removeprefix("event: ") for line in answer.text.splitlines() if line.startswith("event: ")]
    assert kinds == ["event", "event", "job", "end"]
    last = [line.removeprefix("id: ") for line in answer.text.splitlines() if line.startswith("id: ")][-1]
    again = bench.user.get("/v1/jobs/j1/stream", headers={"last-event-id": last}).text
    assert "event: event\n" not in again, "it goes on where the client was"
    assert bench.user.get("/v1/jobs/nobody/stream").status_code == 404


@pytest.mark.parametrize("place", ["1" * 40 + ".0", "0.99999999999999999999", "x.1", "-1.2"])
def test_invalid_last_event_id_restarts_the_stream(bench: Bench, place: str) -> None:
    bench.submit()
    stores = bench.lead()
    before = stores.jobs.load("j1")
    stores.jobs.commit(before, ended(before, Phase.CANCELLED), bench.now)
    answer = bench.user.get("/v1/jobs/j1/stream", headers={"last-event-id": place})
    assert answer.text.count("event: event") == 1


def test_out_of_range_cursor_is_refused(bench: Bench) -> None:
    text = json.dumps(["-created", "2026-01-01T00:00:00+00:00", "\0"]).encode()
    answer = bench.user.get("/v1/jobs", params={"cursor": base64.urlsafe_b64encode(text).decode()})
    assert answer.status_code == 422


def test_archive_ignores_ranges_and_is_deleted_after_sending(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second range request would get bytes of a different archive."""
    opened: list[Any] = []
    monkeypatch.setattr(
        tempfile, "TemporaryFile", lambda: opened.append((tmp_path / "spool").open("w+b")) or opened[-1]
    )
    bench.submit()
    for part in ("bytes=10-", "bytes=99999999-", "nonsense"):
        answer = bench.user.get("/v1/jobs/j1/export", headers={"range": part})
        assert answer.status_code == 200
        assert "job.json" in zipfile.ZipFile(io.BytesIO(answer.content)).namelist()
    assert [file.closed for file in opened] == [True] * 3


def ended(before: Any, phase: Phase) -> Any:
    from dataclasses import replace

    from service.control.lifecycle.draft import Decision

    return Decision(replace(before.snapshot.job, phase=phase), None, ())


def test_stale_status(bench: Bench) -> None:
    """A status includes the time of the controller's last heartbeat."""
    stores = bench.lead()
    stores.jobs.show_nodes([node("a", 4.0)], at(0))
    bench.submit()
    bench.now = at(600)
    shown = bench.user.get("/v1/jobs/j1").json()
    assert shown["as_of"] == at(0).isoformat().replace("+00:00", "Z")
    stores.jobs.show_nodes([node("a", 4.0)], at(599))
    assert bench.user.get("/v1/jobs/j1").json()["as_of"] == at(599).isoformat().replace("+00:00", "Z")
    before = stores.jobs.load("j1")
    stores.jobs.commit(before, ended(before, Phase.CANCELLED), at(700))
    assert bench.user.get("/v1/jobs/j1").json()["as_of"] == at(700).isoformat().replace("+00:00", "Z"), "it stays so"
