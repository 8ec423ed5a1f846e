"""Responses, authentication and authorization of the REST API."""

import hashlib
import json
from dataclasses import replace
from typing import Any

import pytest
import sqlalchemy as sa

from api.rest import request_limits
from service.control.lifecycle.draft import Decision
from service.control.state.job import Phase
from service.control.state.observation import Node
from service.store import tables
from service.store.engine import writing
from service.store.job_state.jobs import JobStore, RankRow
from service.store.lease import new_term
from tests.support.api.bench import SPEC, Bench, Json
from tests.support.builders import NOW, at
from workers.common.jobfolder import bundle


def test_a_job_is_submitted_shown_and_listed(bench: Bench) -> None:
    answer = bench.submit()
    assert (answer.status_code, answer.json()["id"], answer.headers["location"]) == (201, "j1", "/v1/jobs/j1")
    shown = bench.user.get("/v1/jobs/j1").json()
    assert (shown["phase"], shown["reason"], shown["step"], shown["ranks"]) == ("WAITING", "submitted", 0, 0)
    assert [job["id"] for job in bench.user.get("/v1/jobs").json()["jobs"]] == ["j1"]
    assert [item["kind"] for item in bench.user.get("/v1/jobs/j1/events").json()["items"]] == ["SUBMITTED"]


def test_a_dry_run_checks_and_stores_nothing(bench: Bench) -> None:
    digest = bench.upload()
    answer = bench.user.post("/v1/jobs?dry_run=true", json=SPEC | {"bundle": digest})
    assert (answer.status_code, answer.json()["id"]) == (200, None)
    assert bench.user.get("/v1/jobs").json()["jobs"] == []


@pytest.mark.parametrize(
    ("changes", "field", "words"),
    [
        ({"shards": 2}, "(whole)", "2 micro-batches, fewer than ranks.max 4"),
        ({"colour": "red"}, "colour", "is it a program parameter, params.colour?"),
        ({"path": "data"}, "path", "is it a program parameter, params.path?"),
        ({"epoch": 3}, "epoch", "did you mean epochs?"),
        ({"ranks": {"inital": 2}}, "ranks.inital", "did you mean ranks.initial?"),
        ({"ranks": {"colour": 2}}, "ranks.colour", "ranks accepts initial, min, max"),
        ({"resources": {"mem": "1GB"}}, "resources.mem", "did you mean resources.memory?"),
        ({"memory": "1GB"}, "memory", "did you mean resources.memory?"),
        ({"batch_size": 8}, "batch_size", "did you mean shard_batch?"),
        ({"step": 8}, "step", "did you mean steps?"),
        ({"shard_batch": 0}, "shard_batch", "greater than 0"),
        ({"program": "program:train"}, "program", "does not define 'train'"),
        ({"program": "main:build"}, "program", "no module 'main'"),
        ({"bundle": "f" * 64}, "bundle", "was not uploaded"),
        ({"ranks": {"initial": 1, "min": 0}}, "ranks.min", "greater than 0"),
        ({"layout": {"tensor": 128, "stages": 1024}, "ranks": {}}, "layout", "131072 ranks"),
    ],
)
def test_a_refusal_names_field_and_remedy(bench: Bench, changes: Json, field: str, words: str) -> None:
    answer = bench.submit(**changes)
    assert answer.status_code == 422
    assert answer.headers["content-type"] == "application/problem+json"
    body = answer.json()
    assert words in body["detail"]
    assert field in [item["field"] for item in body["errors"]]
    assert bench.user.get("/v1/jobs").json()["jobs"] == []


def test_bundle_must_match_its_digest(bench: Bench) -> None:
    headers = {"content-type": "application/zip"}
    other = bench.user.put(f"/v1/bundles/{'0' * 64}", content=bench.data, headers=headers)
    assert (other.status_code, "upload it again" in other.json()["detail"]) == (422, True)
    junk = b"not a zip"
    name = hashlib.sha256(junk).hexdigest()
    assert bench.user.put(f"/v1/bundles/{name}", content=junk, headers=headers).status_code == 422
    assert bench.user.put("/v1/bundles/xyz", content=junk, headers=headers).status_code == 422


def test_a_bundle_that_is_too_big_is_refused(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundle, "MAX_ARCHIVE", 10)
    headers = {"content-type": "application/zip"}
    assert bench.user.put(f"/v1/bundles/{bench.digest}", content=bench.data, headers=headers).status_code == 413


def test_all_routes_require_a_token(bench: Bench) -> None:
    for client in (bench.client(None), bench.client("x" * 64)):
        answer = client.get("/v1/jobs")
        assert (answer.status_code, answer.headers["www-authenticate"]) == (401, "Bearer")
        assert client.get("/v1/openapi.json").status_code == 401
    assert bench.client(None).get("/healthz").status_code == 200


def test_another_host_or_origin_is_refused(bench: Bench) -> None:
    assert bench.client("u" * 64, host="evil.example:80").get("/v1/jobs").status_code == 403
    assert bench.user.get("/v1/jobs", headers={"origin": "http://evil.example"}).status_code == 403
    assert bench.user.get("/v1/jobs", headers={"origin": "http://muster:80"}).status_code == 200


def test_only_json_is_read(bench: Bench) -> None:
    answer = bench.user.post("/v1/jobs", content="{}", headers={"content-type": "text/plain"})
    assert answer.status_code == 415
    broken = bench.user.post("/v1/jobs", content="{", headers={"content-type": "application/json"})
    assert (broken.status_code, broken.headers["content-type"]) == (400, "application/problem+json")


def test_json_body_needs_a_content_length_within_the_limit(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    json_type = {"content-type": "application/json"}
    assert bench.user.post("/v1/jobs", content=iter([b"{}"]), headers=json_type).status_code == 411
    monkeypatch.setattr(request_limits, "MAX_JSON_BYTES", 10)
    answer = bench.submit()
    assert (answer.status_code, "at most 10" in answer.json()["detail"]) == (413, True)


@pytest.mark.parametrize("media", ["application/json; charset=utf-8", "Application/JSON"])
def test_media_type_is_case_insensitive(bench: Bench, media: str) -> None:
    body = json.dumps(SPEC | {"bundle": bench.upload()})
    assert bench.user.post("/v1/jobs", content=body, headers={"content-type": media}).status_code == 201


@pytest.mark.parametrize(
    "text", ["[" * 100_000 + "]" * 100_000, '{"name": ' * 5000, "", "null", "[]", "7", '"job"', "\x00"]
)
def test_no_request_body_causes_a_server_error(bench: Bench, text: str) -> None:
    for client, path in ((bench.user, "/v1/jobs"), (bench.operator, "/v1/jobs/j1/scale")):
        answer = client.post(path, content=text, headers={"content-type": "application/json"})
        assert answer.status_code in (400, 422)
        assert answer.headers["content-type"] == "application/problem+json"


def test_a_mistyped_dry_run_does_not_submit(bench: Bench) -> None:
    answer = bench.user.post("/v1/jobs?dryrun=true", json=SPEC | {"bundle": bench.upload()})
    assert (answer.status_code, answer.json()["errors"][0]["field"]) == (422, "dryrun")
    assert "did you mean dry_run? this endpoint accepts dry_run" in answer.json()["detail"]
    assert bench.user.get("/v1/jobs").json()["jobs"] == []
    assert bench.user.get("/v1/jobs?page=2").status_code == 422


@pytest.mark.parametrize("token", ["é" * 64, "", " ", "u" * 65])
def test_invalid_tokens_are_rejected(bench: Bench, token: str) -> None:
    header = {b"authorization": f"Bearer {token}".encode()}
    assert bench.client(None).get("/v1/jobs", headers=header).status_code == 401


def test_a_user_scales_unless_an_operator_has_pinned_the_job(bench: Bench) -> None:
    bench.submit()
    path = "/v1/jobs/j1/scale"
    for client, ranks in ((bench.user, 3), (bench.user, "auto"), (bench.user, 4), (bench.operator, 1)):
        answer = client.post(path, json={"ranks": ranks})
        assert (answer.status_code, answer.json()["desired_ranks"]) == (202, None if ranks == "auto" else ranks)
    for ranks in (1, 2, "auto"):
        answer = bench.user.post(path, json={"ranks": ranks})
        assert (answer.status_code, answer.json()["detail_parts"]["kind"]) == (409, "scale_operator_pin")
    assert bench.operator.post(path, json={"ranks": "auto"}).json()["desired_ranks"] is None
    assert bench.user.post(path, json={"ranks": 2}).json()["desired_ranks"] == 2
    events = [item for item in bench.user.get("/v1/jobs/j1/events").json()["items"] if item["kind"] == "SCALE"]
    assert [item["text_parts"]["kind"] for item in events[2:]] == ["pinned_by", "pinned", "unpinned", "pinned_by"]


@pytest.mark.parametrize(
    ("team", "goal", "most", "code"),
    [
        ({"limits": {"cpu": 7}}, "train", 3, "scale_above_limit"),
        ({"limits": {"cpu": 2}}, "train", 1, "scale_above_limit"),
        ({"quota": {"cpu": 6, "npu": 1}, "limits": {"cpu": 8}}, "train", 3, "scale_above_quota"),
        ({"quota": {"cpu": 1}}, "train", 2, "scale_above_quota"),  # the submission has requested 2 ranks
        ({}, "plan", 0, "scale_not_training"),
    ],
)
def test_a_users_pin_gains_no_capacity(bench: Bench, team: Json, goal: str, most: int, code: str) -> None:
    bench.submit(ranks={"initial": 2, "min": 1, "max": 4}, resources={"cpu": 2}, goal=goal).raise_for_status()
    bench.operator.patch("/v1/teams/default", json=team).raise_for_status()
    path = "/v1/jobs/j1/scale"
    if most:
        assert bench.user.post(path, json={"ranks": most}).status_code == 202
    refused = bench.user.post(path, json={"ranks": most + 1}).json()
    assert [(item["field"], item["value"]) for item in refused["errors"]] == [("ranks", most + 1)]
    assert refused["errors_parts"][0]["kind"] == code
    assert bench.operator.post(path, json={"ranks": most + 1}).status_code == 202


def test_operator_requests_a_layout_change(bench: Bench) -> None:
    bench.submit(ranks={"initial": 4, "min": 2, "max": 4})
    assert bench.user.post("/v1/jobs/j1/layout", json={"tensor": 2}).status_code == 403
    answer = bench.operator.post("/v1/jobs/j1/layout", json={"tensor": 2})
    assert (answer.status_code, answer.json()["desired_layout"]["tensor"]) == (202, 2)
    assert answer.json()["spec"].get("layout", {}).get("tensor", 1) == 1, "its ranks have the one before"


@pytest.mark.parametrize(
    ("wish", "message"),
    [
        ({"stages": 3}, "replica size (3 ranks); use 3"),
        ({"tensor": 0}, "greater than 0"),
        ({"parts": 2}, "unknown field"),
        ({"schedule": "fastest"}, "1f1b"),
    ],
)
def test_invalid_layout_is_refused(bench: Bench, wish: Json, message: str) -> None:
    bench.submit(ranks={"initial": 4, "min": 4, "max": 4})
    answer = bench.operator.post("/v1/jobs/j1/layout", json=wish)
    assert answer.status_code == 422
    assert message in str(answer.json())


@pytest.mark.parametrize("ranks", [0, -1, 5, 10**30, "2", "many", None, 1.5, True, {}, []])
def test_a_scale_outside_the_spec_is_refused(bench: Bench, ranks: Any) -> None:
    bench.submit()
    answer = bench.operator.post("/v1/jobs/j1/scale", json={"ranks": ranks})
    assert answer.status_code == 422
    assert [item["field"] for item in answer.json()["errors"]] == ["ranks"]


@pytest.mark.parametrize(
    ("spec", "ranks", "remedy"),
    [
        (
            {"initial": 2},
            3,
            "above ranks.max, which is fixed at 2; resume in a new job: `muster clone j1 --set ranks.max=3 --resume`",
        ),
        ({"initial": 3, "min": 2, "max": 3}, 1, "`muster clone j1 --set ranks.min=1 --resume`"),
        (
            {"initial": 2},
            5,
            "4 micro-batches; start a new job: `muster clone j1 --set ranks.max=5 --set global_batch_size=40`",
        ),
    ],
)
def test_scale_outside_the_spec_suggests_a_remedy(bench: Bench, spec: Json, ranks: int, remedy: str) -> None:
    bench.submit(ranks=spec)
    assert remedy in bench.operator.post("/v1/jobs/j1/scale", json={"ranks": ranks}).json()["detail"]


def test_only_an_operator_evicts_a_rank(bench: Bench) -> None:
    bench.submit()
    path = "/v1/jobs/j1/ranks/1/leave"
    assert bench.user.post(path).status_code == 403
    answer = bench.operator.post(path)
    assert (answer.status_code, answer.json()["detail"][:26]) == (404, "job j1 has no rank 1 now (")
    assert bench.operator.post("/v1/jobs/j1/ranks/-1/leave").status_code == 422
    term = new_term(bench.engine, "test", NOW)
    JobStore(bench.engine, term).show_ranks("j1", [RankRow(4, 1, 1, 0, 2, "a", 7, "training")])
    assert bench.operator.post(path).status_code == 202


def test_advice_depends_on_the_balance_field(bench: Bench) -> None:
    term = new_term(bench.engine, "test", NOW)
    for job, changes, count in (("j1", {}, 1), ("j2", {"balance": "measured"}, 0)):
        bench.submit(**changes)
        ranks = [RankRow(4 + rank, rank, 1, rank, rank + 1, "a", 7, "training", 1.0 + rank) for rank in (0, 1)]
        JobStore(bench.engine, term).show_ranks(job, ranks)
        assert len(bench.user.get(f"/v1/jobs/{job}/advice").json()["items"]) == count


def test_only_a_job_with_ranks_is_told_that_its_host_limits_it(bench: Bench) -> None:
    bench.submit()
    with writing(bench.engine) as connection:
        connection.execute(sa.update(tables.jobs).values(metrics={"host_busy_share": 0.9}))
    assert bench.user.get("/v1/jobs/j1/advice").json()["items"] == []
    term = new_term(bench.engine, "test", NOW)
    JobStore(bench.engine, term).show_ranks("j1", [RankRow(4, 0, 1, 0, 2, "a", 7, "training")])
    [hint] = bench.user.get("/v1/jobs/j1/advice").json()["items"]
    assert hint["text_parts"]["kind"] == "advise_host"


def test_cancel_is_stored_without_a_controller(bench: Bench) -> None:
    bench.submit()
    answer = bench.user.post("/v1/jobs/j1/cancel")
    assert (answer.status_code, answer.json()["desired_run"]) == (202, "cancel")


def test_unknown_things_are_not_found(bench: Bench) -> None:
    for path in (
        "",
        "/generations",
        "/ranks",
        "/layouts",
        "/advice",
        "/newcomers",
        "/events",
        "/metrics",
        "/checkpoints",
        "/epochs",
    ):
        answer = bench.user.get(f"/v1/jobs/nobody{path}")
        assert (answer.status_code, answer.headers["content-type"]) == (404, "application/problem+json")
    assert bench.user.get("/v1/nothing").headers["content-type"] == "application/problem+json"
    assert bench.user.delete("/v1/jobs").status_code == 405


def test_an_etag_answers_304_until_something_changes(bench: Bench) -> None:
    bench.submit()
    etag = bench.user.get("/v1/jobs/j1").headers["etag"]
    assert bench.user.get("/v1/jobs/j1", headers={"if-none-match": etag}).status_code == 304
    bench.operator.post("/v1/jobs/j1/scale", json={"ranks": 3})
    assert bench.user.get("/v1/jobs/j1", headers={"if-none-match": etag}).status_code == 200


def test_long_poll_times_out_without_changes(bench: Bench) -> None:
    bench.submit()
    etag = bench.user.get("/v1/jobs/j1").headers["etag"]
    assert bench.user.get("/v1/jobs/j1?wait=0.2", headers={"if-none-match": etag}).status_code == 304


def test_a_job_that_ended_cannot_be_scaled(bench: Bench) -> None:
    bench.submit()
    store = JobStore(bench.engine, new_term(bench.engine, "test", NOW))
    before = store.load("j1")
    store.commit(before, Decision(replace(before.snapshot.job, phase=Phase.CANCELLED), None, ()), at(1))
    assert bench.operator.post("/v1/jobs/j1/scale", json={"ranks": 3}).status_code == 409
    assert bench.user.post("/v1/jobs/j1/cancel").status_code == 202


def test_readiness_reports_the_controller_state(bench: Bench) -> None:
    assert bench.client(None).get("/readyz").status_code == 503
    term = new_term(bench.engine, "test", NOW)
    assert "last heartbeat: never" in bench.client(None).get("/readyz").json()["detail"]
    JobStore(bench.engine, term).show_nodes([Node("a", "a", {"CPU": 1.0})], at(-3))
    assert bench.client(None).get("/readyz").json() == {"status": "ready", "term": 1}
    JobStore(bench.engine, term).show_nodes([Node("a", "a", {"CPU": 1.0})], at(-60))
    assert bench.client(None).get("/readyz").status_code == 503, "a controller that was stopped leads nobody"


def test_invalid_spec_of_another_release_can_be_shown_and_cancelled(bench: Bench) -> None:
    bench.submit()
    with writing(bench.engine) as connection:
        body: Json = connection.execute(sa.select(tables.jobs.c.spec)).scalar_one() | {"shard_batch": 0}
        connection.execute(sa.update(tables.jobs).values(spec=body))
    assert bench.user.get("/v1/jobs").json()["jobs"][0]["spec"]["shard_batch"] == 0
    assert bench.user.post("/v1/jobs/j1/cancel").status_code == 202
    answer = bench.operator.post("/v1/jobs/j1/scale", json={"ranks": 3})
    assert (answer.status_code, "shard_batch" in answer.json()["detail"]) == (409, True)


def test_job_schema_is_served(bench: Bench) -> None:
    schema = bench.user.get("/v1/schema/job").json()
    assert {"name", "program", "ranks", "shards", "pace_ms"} <= set(schema["properties"])
    assert schema["additionalProperties"] is False


@pytest.mark.parametrize(
    ("old", "new", "field"),
    [
        ('"steps": 12', '"steps": 1180591620717411303424', "steps"),
        ('"shards": 4', '"shards": NaN', "shards"),
        ('"shards": 4', '"shards": 4, "pace_ms": 1e400', "pace_ms"),
        ('"shards": 4', '"shards": 4, "pace_ms": 1e300', "pace_ms"),
        ('"shards": 4', '"shards": 4, "checkpoint": {"every_seconds": 1e300}', "checkpoint.every_seconds"),
        ('"name": "job"', '"name": "\\ud800"', "name"),
        ('"shards": 4', '"shards": 4, "params": {"rate": NaN}', "params"),
        ('"shards": 4', '"shards": 4, "params": {"text": "\\ud800"}', "params"),
        ('"shards": 4', '"shards": 4, "labels": {"text": "\\u0000"}', "labels"),
    ],
)
def test_unstorable_values_are_refused_by_field_name(bench: Bench, old: str, new: str, field: str) -> None:
    text = json.dumps(SPEC | {"bundle": bench.upload()})
    assert old in text
    answer = bench.user.post("/v1/jobs", content=text.replace(old, new), headers={"content-type": "application/json"})
    assert (answer.status_code, answer.json()["errors"][0]["field"]) == (422, field)


@pytest.mark.parametrize("rows", ["events", "metrics"])
def test_out_of_range_row_id_is_refused(bench: Bench, rows: str) -> None:
    bench.submit()
    assert bench.user.get(f"/v1/jobs/j1/{rows}?after=99999999999999999999").status_code == 422
