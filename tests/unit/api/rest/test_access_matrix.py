"""Calls every route of the live OpenAPI schema, and every page, as every role, against real jobs."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from anyio.from_thread import start_blocking_portal
from fastapi.routing import iter_route_contexts

from api.finetune.report import Report
from service.control.decide import Decision
from service.control.state.job import Phase
from service.control.state.observation import Node
from service.store.job_state.jobs import RankRow
from tests.support.api.bench import SPEC, Bench
from tests.support.builders import NOW, host, live
from tests.support.fakes.world import SURVEY
from tests.unit.api.rest.access_policy import ALLOWED, CALLERS, POLICIES, POLICY_OF
from workers.common.jobfolder import bundle
from workers.common.storage.artifacts.profiles import put_part
from workers.common.storage.checkpoints.lineage import publish, survey_key
from workers.common.storage.checkpoints.tensors import pack

pytestmark = pytest.mark.slow
NAME = "confidential"
HOOK = "http://127.0.0.1:9/hook"
"""Only stored: no process sends deliveries in this test."""
ENDED_JOB_ROUTES = {"GET /v1/jobs/{job}/stream", "POST /v1/jobs/{job}/verify", "DELETE /v1/jobs/{job}"}
STATUS_IF_ALLOWED = {
    "GET /login/oidc": 404,  # OIDC is off
    "GET /login/oidc/callback": 404,
    "DELETE /v1/teams/{team}": 409,  # the team has jobs
    "DELETE /v1/sweeps/{sweep}": 409,  # it has not ended
    "POST /v1/jobs/{job}/branch": 409,  # it is no pretraining job
}
"""All other routes must succeed for the callers that they allow."""


class World:
    """A team with a running, a waiting and a cancelled job, a secret and a webhook, and a client for each role."""

    def __init__(self, bench: Bench, team: str) -> None:
        self.bench = bench
        self.team = team
        self.clients = {"anonymous": bench.client(None), "reader": bench.reader, "shared": bench.user}
        self.clients |= {name: bench.member(name, team) for name in ("owner", "member")}
        self.clients |= {name: bench.member(name, "other") for name in ("outsider", "staff")}
        self.clients["admin"] = bench.member("admin", team, "admin")
        self.clients["outside_admin"] = bench.member("outside_admin", "other", "admin")
        self.clients["operator"] = bench.operator
        bench.backend.identity.update_user("staff", is_operator=True)
        owner = self.clients["owner"]
        stores = bench.lead()
        self.jobs = [bench.submit(by=owner, name=NAME).json()["id"] for _ in range(3)]
        self._start_jobs(stores)
        self._store_outputs(self.jobs[0])
        owner.put(f"/v1/teams/{team}/secrets/KEY", json={"value": "a long secret value"}).raise_for_status()
        bench.operator.post("/v1/webhook-allowlist/allow", json={"prefix": HOOK}).raise_for_status()
        self.webhook = bench.operator.post(f"/v1/teams/{team}/webhooks", json={"url": HOOK}).json()["id"]
        self.sweep = owner.post("/v1/sweeps", json={"job": self.jobs[2], "space": {"seed": [1]}}).json()["id"]
        self.token = owner.post("/v1/tokens", json={"name": NAME}).json()["id"]
        self.join_token = bench.operator.post("/v1/join-tokens", json={"name": NAME}).json()["id"]

    def _start_jobs(self, stores):
        running, cancelled = (stores.jobs.load(job) for job in self.jobs[:2])
        trains = replace(running.snapshot.job, phase=Phase.RUNNING, generation=1, next_host=3, steps_total=9)
        stores.jobs.commit(running, Decision(trains, live(), (host(1), host(2))), NOW)
        stores.jobs.commit(
            cancelled,
            Decision(replace(cancelled.snapshot.job, phase=Phase.CANCELLED, step=2, steps_total=9), None, ()),
            NOW,
        )
        stores.jobs.show_nodes([Node("a", "node-a", {"CPU": 4.0})], NOW)
        stores.jobs.show_ranks(self.jobs[0], [RankRow(1, 0, 1, 0, 4, "a", 7, "training", 0.1)])

    def _store_outputs(self, job):
        storage = self.bench.storage
        state = pack({"w": np.arange(3, dtype=np.float32)})
        storage.put("piece", state)
        piece = {
            "key": "piece",
            "size": len(state),
            "sha256": bundle.digest_of(state),
            "tensors": {"w": {"dtype": "float32", "shape": [3]}},
        }
        publish(
            storage, job, {"kind": "checkpoint", "job": job, "step": 4, "generation": 1, "pieces": [piece], "head": {}}
        )
        storage.put(survey_key(job), msgspec.json.encode(SURVEY))
        put_part(storage, job, 1, 1, {"muster": b'{"name": "step"}'})

    def build_path(self, route, **changes):
        name = "style.css" if "/static/" in route else "digits" if "/examples/" in route else "KEY"
        token = self.join_token if "/join-tokens/" in route else self.token
        values = {
            "job": self.jobs[route in ENDED_JOB_ROUTES],
            "team": self.team,
            "user": "member",
            "node": "a",
            "rank": 0,
            "number": 1,
            "digest": self.bench.digest,
            "webhook": self.webhook,
            "token": token,
            "name": name,
            "sweep": self.sweep,
            "action": "pause",
        }
        return route.split()[1].format(**values | changes)

    def build_options(self, route):
        """Return the arguments of a valid request."""
        data = self.bench.data
        others = {
            "PUT /v1/bundles/{digest}": {"content": data, "headers": {"content-type": "application/zip"}},
            "PUT /v1/data/{digest}": {
                "content": data,
                "params": {"size": len(data)},
                "headers": {"content-type": "application/octet-stream"},
            },
            "POST /v1/examples/{name}": {"params": {"team": self.team}},
            "GET /v1/jobs/{job}/diff": {"params": {"other": self.jobs[1]}},
            "GET /v1/jobs/{job}/replay/inputs": {"params": {"step": 5}},
            "POST /login": {"data": {"token": "u" * 64}},
        }
        bodies = {
            "POST /v1/jobs": SPEC | {"bundle": self.bench.digest, "team": self.team},
            "POST /v1/finetune": {"model": "/model", "data": ["/data.jsonl"], "overrides": [f"team={self.team}"]},
            "POST /v1/pretrain": {"model": "/model", "sources": ["/data"], "steps": 1, "team": self.team},
            "POST /v1/tokenize": {"inputs": ["/text"], "tokenizer": "/model", "output": "/out", "team": self.team},
            "POST /v1/yaml": {"yaml": "steps: 1"},
            "POST /v1/jobs/{job}/scale": {"ranks": 2},
            "POST /v1/jobs/{job}/drill": {"faults": ["kill"], "twin": True},
            "POST /v1/jobs/{job}/priority": {"priority": "low"},
            "POST /v1/jobs/{job}/replay": {"step": 5},
            "POST /v1/users": {"name": "new"},
            "POST /v1/tokens": {"name": "new", "user": "owner"},
            "POST /v1/join-tokens": {"name": "new"},
            "PUT /v1/oidc": {"issuer": "http://127.0.0.1:9", "client_id": "muster"},
            "PUT /v1/teams/{team}/secrets/{name}": {"value": "another long value"},
            "POST /v1/teams/{team}/webhooks": {"url": f"{HOOK}/new"},
            "POST /v1/webhook-allowlist/allow": {"prefix": HOOK},
            "POST /v1/webhook-allowlist/disallow": {"prefix": HOOK},
        }
        bodies["POST /v1/sweeps"] = {"job": bodies["POST /v1/jobs"], "space": {"seed": [1]}}
        has_body = route.startswith(("POST", "PUT", "PATCH"))
        return others.get(route) or ({"json": bodies.get(route, {})} if has_body else {})

    def call(self, caller, route, **changes):
        client = self.clients[caller]
        client.cookies.clear()
        path = self.build_path(route, **changes)
        options = self.build_options(route)
        return client.request(route.split()[0], path, follow_redirects=False, **options)


def list_routes(bench):
    schema = bench.operator.get("/v1/openapi.json").json()
    documented = {f"{method.upper()} {path}" for path, methods in schema["paths"].items() for method in methods}
    contexts = iter_route_contexts(bench.app.routes)
    served = {f"{method} {route.path}" for route in contexts for method in route.methods - {"HEAD"}}
    assert documented < served
    return sorted(served)


def dump_state(database):
    """Return the rows that a refused request must not change. It may register a bundle that Muster ships."""
    tables = {name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    return {name: database.execute(f'SELECT * FROM "{name}"').fetchall() for name in tables - {"audit", "bundles"}}  # noqa: S608


def find_violations(world, route, caller):
    """Call a route, and yield each way in which the response differs from the policy."""
    is_shared_outside = caller == "shared" and world.team != "default"
    expected = POLICIES[POLICY_OF[route]]["shared_outside" if is_shared_outside else caller]
    answer = world.call(caller, route)
    wanted = STATUS_IF_ALLOWED.get(route) if expected is ALLOWED else expected
    if answer.status_code >= 400 if wanted is None else answer.status_code != wanted:
        yield f"got {answer.status_code}, expected {wanted or 'success'}: {answer.text[:200]}"
    if is_shared_outside or caller in ("anonymous", "outsider", "outside_admin"):
        ids = [] if "{job}" in route else [f'"{job}"' for job in world.jobs]
        if leaked := [
            text for text in (NAME, HOOK, '"vision"' * (expected is ALLOWED), *ids) if text and text in answer.text
        ]:
            yield f"the response reveals {leaked}"
    for parameter, real in (("job", world.jobs[route in ENDED_JOB_ROUTES]), ("team", world.team)):
        is_hidden = expected == 404 and f"{{{parameter}}}" in route
        if is_hidden and world.call(caller, route, **{parameter: "none"}).text != answer.text.replace(real, "none"):
            yield f"the response differs from that for a missing {parameter}"


def test_every_route_has_a_policy(bench):
    assert list_routes(bench) == sorted(POLICY_OF)


@pytest.fixture
def portal():
    """One event loop for all requests. A test client otherwise starts a loop and its threads for each."""
    with start_blocking_portal() as started:
        yield started


@pytest.mark.parametrize(("team", "callers"), [("vision", CALLERS), ("default", ("shared",))])
def test_every_route_enforces_its_policy(bench, portal, tmp_path, monkeypatch, team, callers):
    monkeypatch.setattr("api.rest.routes.finetune.run_isolated", lambda *_: Report())  # there is no model to check
    world = World(bench, team)
    for client in world.clients.values():
        client.portal = portal
    violations = []
    with closing(sqlite3.connect(tmp_path / "muster.db")) as database, closing(sqlite3.connect(":memory:")) as saved:
        database.execute("PRAGMA synchronous=OFF")
        database.backup(saved)
        before = dump_state(saved)
        for route in filter(POLICY_OF.__contains__, list_routes(bench)):
            for caller in callers:
                violations += [f"{route} as {caller}: {text}" for text in find_violations(world, route, caller)]
                if not route.startswith("GET") and dump_state(database) != before:
                    role = "shared_outside" if caller == "shared" and team != "default" else caller
                    if POLICIES[POLICY_OF[route]][role] is not ALLOWED:
                        violations.append(f"{route} as {caller}: a refused request changed the database")
                    saved.backup(database)
    assert not violations, "\n".join(violations)
