"""Join tokens, `muster join` against an API with a real database, and credentials from a mounted directory."""

import json
import os
from datetime import timedelta
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from api import VERSION
from api.cli.__main__ import app
from api.connection import Connection
from service.install import lifetime
from service.install.commands import service_environment
from service.install.home import prepare
from service.install.joining import Release
from service.install.secret_files import ROLE_TOKENS, link_secrets
from service.settings import Settings, load_settings, read_token
from tests.support.api.bench import Bench
from workers.common.wire.forks import SCRATCH_VARIABLE

pytestmark = pytest.mark.slow
URL = "https://muster.example"
DATABASE = "postgresql+psycopg://muster:database-password@db/muster"
NODE = {"name": "node-1", "release": Release.detect(VERSION).model_dump()}


def install(home, ray_address="head:6379"):
    return prepare(Settings(home=home, ray_address=ray_address, database=DATABASE, hub="off", mlflow="http://mlflow"))


def create_token(bench, **options):
    return bench.operator.post("/v1/join-tokens", json={"name": "rack"} | options).json()


@pytest.fixture
def started(monkeypatch):
    """The environment of each supervisor that a command starts."""
    found = []

    def execve(path, command, environment):
        found.append(environment)
        raise SystemExit(0)

    monkeypatch.setattr(os, "execve", execve)
    monkeypatch.setattr(os, "chdir", lambda path: None)
    monkeypatch.setattr(lifetime, "note", lambda home, pid: None)
    monkeypatch.setenv("MUSTER_NODE_LABELS", "")
    monkeypatch.delenv("MUSTER_NODE_LABELS")  # commands export it
    return found


@pytest.fixture
def muster(bench, tmp_path, monkeypatch, started):
    """Run a command on a machine whose home directory is tmp_path/node."""
    install(tmp_path)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "node"))
    monkeypatch.setattr(
        Connection, "__init__", lambda self, url, token, ca=None: setattr(self, "_http", bench.client(token))
    )

    def run(line, code=0, **variables):
        result = CliRunner().invoke(app, line.split(), env=variables, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    return run


def test_a_token_admits_nodes_until_it_expires_or_is_revoked(tmp_path, database):
    bench = Bench(tmp_path, database)
    install(tmp_path)
    brief = create_token(bench, expires_in="1h")
    revoked = create_token(bench)

    def join(token):
        return bench.client(token).post("/v1/join", json=NODE).status_code

    assert [join(brief["token"]), join(brief["token"]), join(revoked["token"])] == [200] * 3
    assert join(f"msj_{brief['id']}_{'0' * 64}") == 401
    assert bench.client(brief["token"]).get("/v1/jobs").status_code == 401
    bench.operator.delete(f"/v1/join-tokens/{revoked['id']}").raise_for_status()
    bench.now += timedelta(hours=1)
    assert [join(brief["token"]), join(revoked["token"])] == [401, 401]
    listed = bench.operator.get("/v1/join-tokens").json()["items"]
    assert {row["id"]: row["state"] for row in listed} == {brief["id"]: "expired", revoked["id"]: "revoked"}

    assert bench.operator.delete(f"/v1/join-tokens/{brief['token']}").status_code == 404
    audit = bench.operator.get("/v1/audit").json()["items"]
    joins = {(row["user"], row["status"]) for row in audit if row["action"] == "join node"}
    assert joins == {("", 401), *((f"join/{row['id']}", status) for row in listed for status in (200, 401))}
    with bench.engine.connect() as connection:
        stored = str([connection.exec_driver_sql(f"SELECT * FROM {name}").all() for name in ("join_tokens", "audit")])  # noqa: S608
    assert brief["token"][-64:] not in stored
    assert create_token(bench, expires_in="366d")["errors"][0]["field"] == "expires_in"
    bench.close()


def test_a_node_gets_only_what_it_needs_and_restarts_without_a_valid_token(bench, muster, started, tmp_path):
    operator = {"MUSTER_URL": URL, "MUSTER_TOKEN": "o" * 64}
    token = muster("join-token create rack --expires 1h", **operator).stdout.strip()
    line = f"join {URL} --cpus 3 --label zone=a --local {tmp_path}/fast"
    muster(line, MUSTER_JOIN_TOKEN=token, MUSTER_DATABASE_URL=DATABASE, **operator)

    home = tmp_path / "node"
    settings = load_settings(home)
    assert {path.name for path in home.iterdir()} == {"settings.json", "ray.token", "node.labels", "storage.path"}
    assert (home.stat().st_mode & 0o777, (home / "ray.token").stat().st_mode & 0o777) == (0o700, 0o600)
    assert (read_token(home, "ray"), settings.ray_address) == (read_token(tmp_path, "ray"), "head:6379")
    assert (settings.hub, settings.database, settings.mlflow, settings.cpus) == ("off", "", "", 3)
    assert service_environment(settings)[SCRATCH_VARIABLE].startswith(f"{tmp_path}/fast/")
    assert not {token, DATABASE, "o" * 64} & set(started[0].values())
    assert bench.storage.list("join") == []

    bench.now += timedelta(hours=2)
    assert "expired" in muster(line, MUSTER_JOIN_TOKEN=token).stderr
    muster(f"join {URL} --token-file {tmp_path}/deleted")
    muster("serve node", MUSTER_NODE_LABELS=None)
    assert [environment["MUSTER_NODE_LABELS"] for environment in started] == ["zone=a"] * 4
    assert load_settings(home) == settings
    for refused in ("up", "serve api", "configure --ray a:1 --database=", f"join https://b.example --token {token}"):
        muster(refused, code=3)
    assert "revoked" in muster(f"join-token revoke {token}", **operator).stdout
    assert json.loads(muster("join-token list --json", **operator).stdout)[0]["state"] == "revoked"


def test_a_refused_node_keeps_nothing(bench, muster, started, tmp_path, monkeypatch):
    def refuse(line=f"join {URL}", **variables):
        variables = {"MUSTER_JOIN_TOKEN": create_token(bench)["token"]} | variables
        return muster(line, code=3, **variables).stderr

    assert "join-token create" in refuse(MUSTER_JOIN_TOKEN=None)
    assert "join-token create" in refuse(MUSTER_JOIN_TOKEN="o" * 64)
    assert "quotes" in refuse(MUSTER_JOIN_TOKEN=f'"{create_token(bench)["token"]}"')
    (tmp_path / "token").touch()
    assert "token is empty" in refuse(f"join {URL} --token-file {tmp_path}/token", MUSTER_JOIN_TOKEN=None)
    assert "secret" not in refuse("join msj_secret")
    assert "MUSTER_HOME" in refuse(MUSTER_HOME=str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr("api.cli.full.join.VERSION", "0.0.1")
        assert f"runs Muster 0.0.1, but the cluster runs Muster {VERSION};" in refuse()
        patch.setattr("api.cli.full.join.VERSION", "0.2.0")
        assert "0.3.0" in refuse(), "that release reports its version as 0.2.0"
    with monkeypatch.context() as patch:
        own = Release.detect(VERSION)
        other = own.model_copy(update={"ray": "2.99.0"})
        patch.setattr("api.cli.full.join.Release", SimpleNamespace(detect=lambda muster: other))
        assert f"runs Ray 2.99.0, but the cluster runs Ray {own.ray};" in refuse()
    with monkeypatch.context() as patch:
        patch.setattr("service.install.joining.find_root", lambda home: str(tmp_path / "unmounted"))
        assert "muster storage migrate" in refuse()
    install(tmp_path, "127.0.0.1:6379")
    assert "muster configure --ray" in refuse()
    assert (started, (tmp_path / "node").exists()) == ([], False)

    assert len(bench.storage.list("join")) == 2
    bench.now += timedelta(hours=2)
    (tmp_path / "token").write_text(f"{create_token(bench)['token']}\r\n", "utf-16")
    muster(f"join http://127.0.0.1:1/v1/ --configure-only --token-file {tmp_path}/token")
    assert (bench.storage.list("join"), started) == ([], [])


def test_a_standing_token_is_valid_while_its_file_holds_it(bench, tmp_path):
    install(tmp_path)
    for stored, sent, status in (
        ("", None, 401),
        ("short", "short", 401),
        ("j" * 32 + "\n", "j" * 32, 200),
        ("k" * 32, "j" * 32, 401),
    ):
        (tmp_path / "join.token").write_text(stored)
        assert bench.client(sent).post("/v1/join", json=NODE).status_code == status


def test_a_replica_uses_mounted_secrets_and_generates_none(muster, started, tmp_path):
    mounted = tmp_path / "mounted"
    home = tmp_path / "node"
    mounted.mkdir()
    line = f"configure --ray head:6379 --port 8080 --secrets {mounted}"
    for _ in range(2):
        muster(line, MUSTER_DATABASE_URL=DATABASE)
    assert (list(mounted.iterdir()), load_settings(home).database) == ([], DATABASE)
    assert f"{mounted}/ray.token is missing" in muster("serve ray", code=3).stderr
    (mounted / "ray.token").write_text("a" * 32 + "\n")
    muster("serve ray")
    (mounted / "secrets.key").write_text("z" * 64)
    assert "secrets.key is malformed" in muster("serve node controller", code=3).stderr
    (mounted / "secrets.key").write_text("f" * 64)
    for name in ROLE_TOKENS:
        (mounted / name).write_text("b" * 32)
    assert "same content" in muster("serve api", code=3).stderr
    for name in ROLE_TOKENS:
        (mounted / name).write_text(name * 4)
    muster("serve api")
    assert (len(started), read_token(home, "user")) == (2, "user.token" * 4)
    assert "has its own" in muster(line, code=3, MUSTER_DATABASE_URL=DATABASE, MUSTER_HOME=str(tmp_path)).stderr


def test_a_mounted_oidc_secret_is_never_replaced(bench, tmp_path):
    (mounted := tmp_path / "mounted").mkdir()
    link_secrets(tmp_path, mounted)
    body = {"issuer": "http://127.0.0.1:9", "client_id": "muster"}
    assert bench.operator.put("/v1/oidc", json=body).status_code == 200
    assert bench.operator.put("/v1/oidc", json=body | {"client_secret": "new"}).status_code == 422
    (mounted / "oidc.secret").write_text("new\n")
    assert bench.operator.put("/v1/oidc", json=body | {"client_secret": "new"}).status_code == 200
    bench.operator.delete("/v1/oidc").raise_for_status()
    assert (tmp_path / "oidc.secret").read_text() == "new\n"


def test_settings_omit_unset_fields_that_earlier_releases_reject(tmp_path):
    Settings(home=tmp_path).save()
    released = {
        "home",
        "api_port",
        "listen",
        "names",
        "ray_address",
        "cpus",
        "database",
        "resources",
        "local",
        "mlflow",
    }
    assert json.loads((tmp_path / "settings.json").read_text()).keys() == released
