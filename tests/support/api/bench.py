"""A test API server with real databases and no controller."""

from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from starlette.testclient import TestClient

from api.rest.app import create_app
from api.rest.auth import AuthConfig, Role
from service.backend import Backend
from service.controller.stores import Stores
from service.store import tables
from service.store.engine import writing
from service.store.lease import new_term
from tests.support.builders import NOW, write
from tests.support.databases import Databases
from workers.common.jobfolder import bundle, packing
from workers.common.storage.checkpoints.lineage import publish
from workers.common.storage.folder import FolderStorage
from workers.numerics.sampling import Sampling

Json = dict[str, Any]
SPEC: Json = {
    "name": "job",
    "program": "program:build",
    "shards": 4,
    "shard_batch": 8,
    "steps": 12,
    "ranks": {"initial": 2, "min": 1, "max": 4},
}


class Bench(Databases):
    """An API over a real database, without a controller."""

    routes = None
    """Shared by all instances: routes hold no state, and FastAPI takes longer to prepare them than most tests run."""

    def __init__(self, folder: Path, url: str | None = None, host: str = "muster:80") -> None:
        super().__init__(folder, url)
        self.folder = folder
        self.host = host
        numbers = iter(range(1, 1000))
        self.storage = FolderStorage(folder / "storage")
        backend = Backend.open(
            (self.engine, self.bulk_engine),
            folder,
            storage=self.storage,
            now=lambda: self.now,
            new_id=lambda: f"j{next(numbers)}",
        )
        self.backend = backend
        tokens = {Role.READER: "r" * 64, Role.USER: "u" * 64, Role.OPERATOR: "o" * 64}
        self.now = NOW
        self.app = create_app(backend, AuthConfig(tokens, frozenset({host}), lambda: self.now))
        Bench.routes = Bench.routes or self.app.router.routes
        self.app.router.routes = Bench.routes
        self.user, self.operator, self.reader = (self.client(token) for token in ("u" * 64, "o" * 64, "r" * 64))
        code = write(folder / "code", program="def build(ctx):\n    return 1\n")
        self.digest, self.data = packing.pack(code)

    def client(self, token: str | None, host: str | None = None) -> TestClient:
        headers = {"host": host or self.host} | ({"authorization": f"Bearer {token}"} if token else {})
        return TestClient(self.app, base_url="http://muster", headers=headers)

    def add_team(self, team: str) -> None:
        """Create a team with no quota, unless it exists."""
        if not self.backend.identity.has_team(team):
            with writing(self.engine) as connection:
                connection.execute(sa.insert(tables.teams).values(name=team))

    def member(self, user: str, team: str, role: str = "member") -> TestClient:
        """Return a client with a personal token of a team member. The user and the team are created if needed."""
        identity = self.backend.identity
        self.add_team(team)
        if all(known["name"] != user for known in identity.list_users()):
            identity.add_user(user)
        identity.set_member(team, user, role)
        return self.client(identity.tokens.create(user, "test", self.now, timedelta(days=3650))["token"])

    def upload(self) -> str:
        headers = {"content-type": "application/zip"}
        assert self.user.put(f"/v1/bundles/{self.digest}", content=self.data, headers=headers).status_code == 201
        return self.digest

    def submit(self, *, by: TestClient | None = None, key: str | None = None, **changes: Any) -> Any:
        headers = {} if key is None else {"idempotency-key": key}
        return (by or self.user).post("/v1/jobs", json=SPEC | {"bundle": self.upload()} | changes, headers=headers)

    def save(self, job: str) -> None:
        """Save a checkpoint of the job at step 4, with one shard."""
        self.storage.put(f"jobs/{job}/saves/one/piece", b"state")
        piece = {"key": f"jobs/{job}/saves/one/piece", "size": 5, "sha256": bundle.digest_of(b"state")}
        head = {"sampling": asdict(Sampling(64, SPEC["shards"], SPEC["shard_batch"], 0))}
        body = {"kind": "checkpoint", "job": job, "step": 4, "generation": 1, "pieces": [piece], "head": head}
        publish(self.storage, job, body)

    def lead(self) -> Stores:
        """A controller's view of the same databases."""
        term = new_term(self.engine, "test", self.now)
        return Stores.of((self.engine, self.bulk_engine), term, self.storage, "")
