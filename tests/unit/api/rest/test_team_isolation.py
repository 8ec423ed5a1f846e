"""Team scoping of submissions, listings, polls and streams. test_access_matrix.py covers each route's status."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import sqlalchemy as sa

from service.control.scheduling.holders import Holder, held_by
from service.store import tables
from service.store.engine import writing
from service.store.job_state.queries import Queries
from service.store.resources.allocations import merge_hidden_jobs
from workers.common.messages.reason import Reason


def fields(answer):
    assert answer.status_code == 422, answer.text
    return {error["field"]: error["problem"] for error in answer.json()["errors"]}


def owner_and_team(bench, answer):
    job = bench.operator.get(f"/v1/jobs/{answer.json()['id']}").json()
    return job["owner"], job["team"]


@pytest.mark.slow
def test_submission_resolves_the_team(bench):
    alice = bench.member("alice", "视觉")
    assert owner_and_team(bench, bench.submit(by=alice)) == ("alice", "视觉")
    assert owner_and_team(bench, bench.submit()) == ("user", "default")
    assert owner_and_team(bench, bench.submit(by=bench.operator, team="视觉")) == ("operator", "视觉")
    assert "no such team" in fields(bench.submit(by=bench.operator, team="typo"))["team"]
    assert fields(bench.submit(by=alice, team="default", steps=0)).keys() == {"team", "steps"}
    bench.member("alice", "speech")
    assert "speech, 视觉" in fields(bench.submit(by=alice))["team"]
    assert owner_and_team(bench, alice.post("/v1/jobs/j3/clone", json={})) == ("alice", "视觉")
    assert owner_and_team(bench, bench.operator.post("/v1/jobs/j1/clone", json={})) == ("operator", "视觉")
    assert owner_and_team(bench, alice.post("/v1/jobs/j1/clone", json={"team": "speech"})) == ("alice", "speech")


@pytest.mark.slow
def test_listing_and_start_from_exclude_other_teams(bench):
    alice = bench.member("alice", "a")
    bob = bench.member("bob", "a")
    carol = bench.member("carol", "b")
    for client in (alice, bob, carol):
        bench.submit(by=client)
    bench.save("j1")

    def ids(client, **query):
        return sorted(job["id"] for job in client.get("/v1/jobs", params=query).json()["jobs"])

    assert (ids(alice), ids(alice, owner="bob"), ids(bench.operator, team="b")) == (["j1", "j2"], ["j2"], ["j3"])
    assert ids(carol, team="a") == ids(carol, text="j1") == ids(carol, owner="alice") == ids(bench.user) == []
    hidden, missing = (fields(bench.submit(by=carol, start_from={"job": job})) for job in ("j1", "j99"))
    assert hidden == missing
    assert bench.submit(by=bob, start_from={"job": "j1"}).status_code == 201


def test_idempotency_keys_are_scoped_by_owner(bench):
    alice = bench.member("alice", "default")
    made = [bench.submit(by=client, key="k").json()["id"] for client in (alice, bench.user, alice, bench.user)]
    assert made == ["j1", "j2", "j1", "j2"]
    with writing(bench.engine) as connection:  # as an earlier release stored the operator's key
        connection.execute(sa.update(tables.jobs).where(tables.jobs.c.id == "j2").values(idempotency_key="old"))
    assert [bench.submit(by=client, key="old").json()["id"] for client in (bench.user, bench.operator)] == ["j2", "j2"]


def test_a_poll_does_not_reveal_another_teams_job(bench):
    alice = bench.member("alice", "a")
    carol = bench.member("carol", "b")
    bench.submit(by=alice)
    known = {"if-none-match": alice.get("/v1/jobs/j1").headers["etag"]}
    assert [client.get("/v1/jobs/j1", headers=known).status_code for client in (alice, carol)] == [304, 404]


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/stream", "?wait=20&until=end"])
@pytest.mark.parametrize("loss", ["revocation", "removal"])
def test_an_open_request_ends_when_access_is_lost(bench, monkeypatch, path, loss):
    alice = bench.member("alice", "a")
    is_open = Event()
    read_job = Queries.job
    bench.submit(by=alice)
    token = alice.get("/v1/whoami").json()["token_id"]
    monkeypatch.setattr("api.rest.routes.stream.REAUTHORIZE_SECONDS", 0)
    monkeypatch.setattr(Queries, "job", lambda *arguments: (read_job(*arguments), is_open.set())[0])
    with ThreadPoolExecutor() as pool:
        pending = pool.submit(alice.get, f"/v1/jobs/j1{path}")
        assert is_open.wait(10)
        lost = f"/v1/tokens/{token}" if loss == "revocation" else "/v1/teams/a/members/alice"
        bench.operator.delete(lost).raise_for_status()
        with writing(bench.engine) as connection:
            connection.execute(sa.update(tables.jobs).values(phase="CANCELLED", version=99))
        answer = pending.result(20)
    assert "CANCELLED" not in answer.text
    assert answer.status_code == (200 if path == "/stream" else 401 if loss == "revocation" else 404)


def test_a_waiting_job_names_only_its_own_teams_holders():
    holders = [Holder(f"id-{name}", name, 3, None, 1, 1, team) for name, team in (("x", "a"), ("y", "b"), ("z", "c"))]
    reason = held_by(Reason.of("needs", ranks=1, room="{cpu 1}"), "mine", holders, "a")
    assert [text in reason for text in ("id-x", "other teams with 6 ranks")] == [True, True]
    assert [job in str(reason.parts) for job in ("id-y", "id-z")] == [False, False]


def test_other_teams_jobs_on_a_node_are_summed():
    jobs = [
        {"job": team, "name": team, "team": team, "ranks": 2, "resources": {"CPU": 2}, "cpu": cpu, "memory": None}
        for team, cpu in (("a", 1.0), ("b", 0.5), ("c", None))
    ]
    own, others = merge_hidden_jobs(jobs, {"a"})
    assert own["job"] == "a"
    assert others == {"job": "", "name": "other teams", "ranks": 4, "resources": {"CPU": 4}, "cpu": 0.5, "memory": None}
