"""Users, memberships, personal tokens and the audit log, on SQLite and PostgreSQL."""

from datetime import timedelta

import pytest
import sqlalchemy as sa

from service.store import tables
from service.store.engine import reading, writing
from tests.support.api.bench import Bench
from workers.common.jobfolder.bundle import digest_of

pytestmark = pytest.mark.slow


@pytest.fixture
def bench(tmp_path, database):
    made = Bench(tmp_path, database)
    yield made
    made.close()


def sign_in(bench, token):
    browser = bench.client(None)
    browser.post("/login", data={"token": token}, follow_redirects=False)
    return browser


def statuses(*clients):
    return [client.get("/v1/jobs").status_code for client in clients]


def entries(client, *columns, **query):
    answer = client.get("/v1/audit", params=query)
    return [tuple(item[name] for name in columns) for item in reversed(answer.json()["items"])]


def test_a_token_ends_with_its_sessions(bench, monkeypatch):
    alice = bench.member("张三", "a")
    first, second = (alice.post("/v1/tokens", json={"name": "x", "expires_in": "1h"}).json() for _ in range(2))
    direct = bench.client(first["token"])
    browser = sign_in(bench, first["token"])
    linked = bench.client(None)
    linked.get(direct.post("/v1/links").json()["path"])
    unused_link = direct.post("/v1/links").json()["path"]
    assert [client.get("/v1/whoami").json()["name"] for client in (direct, browser, linked)] == ["张三"] * 3
    wrong_secret = first["token"][:-64] + second["token"][-64:]
    assert statuses(bench.client(wrong_secret)) == [401]
    assert alice.delete(f"/v1/tokens/{first['id']}").json()["state"] == "revoked"
    assert statuses(direct, browser, linked, alice) == [401, 401, 401, 200]
    assert bench.client(None).get(unused_link).status_code == 403
    later = sign_in(bench, second["token"])
    bench.now += timedelta(hours=1)
    assert statuses(bench.client(second["token"]), later) == [401, 401]
    assert sorted(item["state"] for item in alice.get("/v1/tokens").json()["items"]) == ["active", "expired", "revoked"]
    for lifetime in (0, "soon", "9999d", 1e300):
        refused = alice.post("/v1/tokens", json={"name": "x", "expires_in": lifetime})
        assert refused.json()["errors"][0]["field"] == "expires_in"
    monkeypatch.setattr("service.store.access.tokens.MAX_ACTIVE_TOKENS", 2)
    assert [alice.post("/v1/tokens", json={"name": "x"}).status_code for _ in range(2)] == [201, 409]
    alice.delete(f"/v1/tokens/{second['token']}")  # pasted in place of the id
    with reading(bench.engine) as connection:
        stored = str([connection.execute(sa.select(table)).all() for table in tables.metadata.tables.values()])
    assert [token["token"][-64:] in stored for token in (first, second)] == [False, False]


def test_users_and_the_shared_token_can_be_disabled(bench):
    alice = bench.member("alice", "a")
    browser = sign_in(bench, "u" * 64)
    for is_disabled, status in ((True, 401), (False, 200)):
        for user in ("alice", "user"):
            bench.operator.patch(f"/v1/users/{user}", json={"is_disabled": is_disabled}).raise_for_status()
        assert statuses(alice, bench.user, browser, bench.operator) == [status, status, status, 200]
    assert bench.operator.patch("/v1/users/user", json={"is_operator": True}).status_code == 422
    for name, status in (("alice", 409), ("Operator", 422), ("user", 422), ("reader", 422), ("a/b", 422), ("", 422)):
        assert bench.operator.post("/v1/users", json={"name": name}).status_code == status
    for user in ("user", None):
        assert bench.operator.post("/v1/tokens", json={"name": "x", "user": user}).status_code == 422
    bench.operator.patch("/v1/users/alice", json={"is_operator": True})
    assert [user["name"] for user in alice.get("/v1/users").json()["items"]] == ["alice", "user"]


def test_memberships_apply_at_once_and_end_with_their_team(bench):
    admin = bench.member("alice", "a", "admin")
    bob = bench.member("bob", "b")
    for role in ("admin", "member"):
        admin.put("/v1/teams/a/members/bob", json={"role": role}).raise_for_status()
        assert bob.get("/v1/whoami").json()["teams"] == {"a": role, "b": "member"}
    assert admin.put("/v1/teams/a/members/nobody", json={}).status_code == 404
    assert bench.operator.put("/v1/teams/none/members/bob", json={}).status_code == 404
    assert [admin.delete("/v1/teams/a/members/bob").status_code for _ in range(2)] == [200, 404]
    with writing(bench.engine) as connection:
        connection.execute(sa.delete(tables.teams).where(tables.teams.c.name == "b"))
    assert "no team" in bench.submit(by=bob).json()["detail"]


def test_audit_log_records_changes_refusals_and_sign_ins(bench):
    admin = bench.member("alice", "a", "admin")
    bob = bench.member("bob", "a")
    carol = bench.member("carol", "b")
    bench.submit(by=admin)
    for client in (bob, carol, carol, admin, bench.client(None)):
        client.post("/v1/jobs/j1/cancel")
    admin.post("/v1/jobs/j1/clone", json={}, params={"dry_run": True})
    admin.get("/v1/jobs/j1")
    cancel = "POST /v1/jobs/{job}/cancel"
    assert entries(admin, "user", "action", "target", "team", "outcome", "count") == [
        ("alice", "POST /v1/jobs", "j1", "a", "ok", 1),
        ("bob", cancel, "j1", "a", "denied", 1),
        ("carol", cancel, "j1", "a", "denied", 2),
        ("alice", cancel, "j1", "a", "ok", 1),
    ]
    bench.now += timedelta(hours=2)
    sign_in(bench, "wrong")
    sign_in(bench, "u" * 64)
    bench.reader.post("/v1/links")
    assert entries(bench.operator, "user", "outcome", since="1h") == [
        ("", "denied"),
        ("user", "ok"),
        ("reader", "denied"),
    ]
    assert entries(bench.operator, "user", outcome="denied", action="CANCEL", team="a") == [("bob",), ("carol",)]
    page = admin.get("/v1/audit", params={"limit": 3}).json()
    assert entries(admin, "action", before=page["next"]) == [("POST /v1/jobs",)]
    assert [admin.get("/v1/audit", params=query).status_code for query in ({"team": "b"}, {"since": "x"})] == [404, 422]


def test_an_upload_has_one_audit_entry(bench):
    data = b"0123456789"
    headers = {"content-type": "application/octet-stream"}
    for offset in range(len(data)):
        query = {"size": len(data), "offset": offset}
        bench.user.put(f"/v1/data/{digest_of(data)}", content=data[offset : offset + 1], params=query, headers=headers)
    assert entries(bench.operator, "action", "outcome") == [("PUT /v1/data/{digest}", "ok")]
