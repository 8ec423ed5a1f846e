"""The CLI and SDK for logins, users, tokens and the audit log."""

import json
import os
import ssl

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.client import Client, NotReachable
from api.connection import Connection
from api.credentials import find_credentials, locate_login, save_login
from service.store import tables
from service.store.engine import writing
from tests.support.certificates import issue


def test_credentials_precedence(tmp_path):
    base = {"HOME": str(tmp_path)}
    login = ("https://a.example", "stored")
    assert find_credentials(base) is None
    assert save_login(base, *login).stat().st_mode & 0o777 == 0o600
    assert find_credentials(base) == find_credentials(base | {"MUSTER_URL": "https://a.example/"}) == login
    assert find_credentials(base | {"MUSTER_HOME": "/srv/muster"}) is None
    remote = {"MUSTER_URL": "https://b.example"}
    assert find_credentials(base | remote | {"MUSTER_TOKEN": "given"}) == ("https://b.example", "given")
    with pytest.raises(ValueError, match="MUSTER_TOKEN"):
        find_credentials(base | remote)
    locate_login(base).write_text("[]")
    with pytest.raises(ValueError, match="damaged"):
        find_credentials(base)


@pytest.fixture
def muster(bench, tmp_path, monkeypatch):
    """Run a command against the bench, with an empty configuration directory."""
    for name in ("MUSTER_HOME", "MUSTER_URL", "MUSTER_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(
        Connection, "__init__", lambda self, url, token, ca=None: setattr(self, "_http", bench.client(token))
    )

    def run(line, stdin=None, code=0):
        result = CliRunner().invoke(app, line.split(), input=stdin, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    return run


@pytest.mark.slow
def test_onboarding_from_the_command_line(bench, muster, tmp_path):
    bench.add_team("视觉")
    muster("login https://muster.example", "wrong\n", code=3)
    muster("login muster.example", "o" * 64, code=3)
    assert not (tmp_path / "config").exists()
    muster("login https://muster.example", "o" * 64)
    muster("user add 张?三")
    muster("team add-member 视觉 张?三 --admin")
    token = muster("token create laptop --user 张?三 --expires 30d").stdout
    muster("oidc set http://127.0.0.1:9 --client-id muster --admin cn=leads=视觉", "secret\n")
    assert json.loads(muster("oidc show").stdout)["groups"] == [{"group": "cn=leads", "team": "视觉", "role": "admin"}]
    for line in ("oidc off", "user set 张?三 --no-operator", "user disable user", "user enable user", "user list"):
        muster(line)
    older = muster("audit --limit 2 --json").stderr.split()[-1]
    assert (
        json.loads(muster(f"audit --before {older} --limit 1 --json").stdout)[0]["target"] == "张?三 is_operator=false"
    )

    assert token.strip() not in muster("login https://muster.example/", token).output
    assert "视觉 (admin)" in muster("whoami").stdout
    assert "laptop" in muster("token list").stdout
    assert "张?三" in muster("team members 视觉").stdout
    assert Client.from_login().whoami()["name"] == "张?三"
    muster(f"token revoke {muster('token create ci').stdout}")
    muster("team remove-member 视觉 张?三")
    muster("user list", code=3)
    muster("logout --revoke")
    assert bench.client(token.strip()).get("/v1/whoami").status_code == 401
    with pytest.raises(NotReachable, match="muster login"):
        Client.from_login()


def test_oidc_commands_name_the_users_whose_tokens_stop_or_work_again(bench, muster):
    token = bench.member("alice", "vision").headers["authorization"].removeprefix("Bearer ")
    bench.backend.identity.update_user("alice", issuer="https://id.example", subject="s")
    muster("login https://muster.example", "o" * 64)
    configure = "oidc set https://id.example --client-id muster --public --base-url https://ml.example/muster/"
    assert "--reauthenticate-after" in muster(configure).stderr
    for undo in (configure, "oidc off"):
        muster(f"{configure} --reauthenticate-after 7", code=3)
        assert "alice" in muster(f"{configure} --reauthenticate-after 7d").stderr
        assert "https://ml.example/muster/login/oidc" in muster("login https://muster.example", token, code=3).stderr
        assert "alice" in muster(undo).stderr


def test_disabling_a_user_lists_its_unfinished_jobs(bench, muster):
    alice = bench.member("alice", "vision")
    bench.backend.identity.add_user("bob")
    for name, client in {"queued": alice, "training": alice, "finished": alice, "foreign": bench.user}.items():
        bench.submit(by=client, name=name).raise_for_status()
    with writing(bench.engine) as connection:
        for name, phase in {"training": "RUNNING", "finished": "CANCELLED"}.items():
            connection.execute(sa.update(tables.jobs).where(tables.jobs.c.name == name).values(phase=phase))
    muster("login https://muster.example", "o" * 64)
    result = muster("user disable alice")
    assert {"queued", "training", "finished", "foreign"} & set(result.stdout.split()) == {"queued", "training"}
    assert "muster cancel JOB" in result.stderr
    assert alice.get("/v1/whoami").status_code == 401
    assert muster("user disable bob").output == "disabled user bob\n"


def test_a_login_stores_its_ca_and_leaves_other_files_alone(muster, tmp_path, monkeypatch):
    monkeypatch.setattr("httpx.create_ssl_context", lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))  # no public CAs
    (folder := tmp_path / "config/muster").mkdir(parents=True)
    ca = issue(folder)
    muster(f"login https://muster.example --ca {ca}", "o" * 64)
    assert [item["subject"] for item in find_credentials(os.environ)[2].get_ca_certs()] == [((("commonName", "ca"),),)]
    muster("login https://other.example", "o" * 64)
    assert find_credentials(os.environ) == ("https://other.example", "o" * 64)
    muster("logout")
    assert sorted(path.name for path in folder.iterdir()) == ["ca.pem", "tls.crt", "tls.key"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_token_file_from_windows_can_be_piped(muster, encoding):
    muster("login https://muster.example", ("o" * 64 + "\r\n").encode(encoding))
    assert find_credentials(os.environ)[1] == "o" * 64


def test_the_url_of_a_page_is_refused_with_the_remedy(muster, monkeypatch):
    monkeypatch.setattr(Client, "whoami", lambda self: self._call("GET", "/login/v1/whoami"))
    assert "start page" in muster("login https://muster.example/login", "o" * 64, code=3).stderr
