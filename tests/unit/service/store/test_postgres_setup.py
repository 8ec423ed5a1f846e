"""A mistake in the set-up of PostgreSQL is reported at once, with its cause."""

import sys
import tempfile
from contextlib import nullcontext

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from api.cli import parsers
from api.cli.__main__ import app
from service import __main__ as service
from service.errors import NoSpareConnection, StoreUnavailable, Unsupported
from service.install import lifetime
from service.install.doctor import examine
from service.install.home import prepare
from service.settings import Settings
from service.store.engine import disposing, open_engine, reading
from service.store.postgres_setup import check_url, explain_refusal
from service.store.recovery.postgres_dump import write_dump
from tests.support.servers.postgres import translated
from workers.common.messages.reason import kind_of

pytestmark = pytest.mark.postgres
ROLE = "CREATE ROLE {0} LOGIN"
OWNED = "CREATE DATABASE {0} OWNER {0}"
MISTAKES = {
    "database_role_refused": [],
    "database_missing": [ROLE],
    "database_create_denied": [ROLE, "CREATE DATABASE {0}", "GRANT ALL ON DATABASE {0} TO {0}"],
    "database_tables_denied": [ROLE, "CREATE DATABASE {0} TEMPLATE empty"],
    "database_connect_denied": [ROLE, "CREATE DATABASE {0}", "REVOKE ALL ON DATABASE {0} FROM PUBLIC"],
    "database_encoding": [ROLE, OWNED + " ENCODING 'SQL_ASCII' TEMPLATE template0"],
}


def set_up(postgres, statements):
    name = f"setup{next(postgres.numbers)}"
    for statement in statements:
        postgres.execute(statement.format(name))
    return postgres.url(name).replace("//muster@", f"//{name}@")


@pytest.mark.parametrize("code", MISTAKES)
def test_a_mistake_is_named(postgres, code):
    with pytest.raises(Unsupported) as raised:
        check_url(set_up(postgres, MISTAKES[code]))
    assert kind_of(raised.value.args[0]) == code


@pytest.mark.parametrize(
    ("message", "kind", "code"),
    [
        ('FATAL:  password authentication failed for user "u"', Unsupported, "database_password_refused"),
        ('FATAL:  no pg_hba.conf entry for host "a", user "u", database "d"', Unsupported, "database_host_refused"),
        ('FATAL:  too many connections for role "u"', StoreUnavailable, "database_connections_exhausted"),
        ("FATAL:  the database system is starting up", StoreUnavailable, "database_unreachable"),
        ("ВАЖНО:  отказано", StoreUnavailable, "database_refused"),
    ],
)
def test_a_refusal_is_a_mistake_or_an_outage(message, kind, code, tmp_path):
    error = explain_refusal(f"connection failed: connection to server failed: {message}", {"host": str(tmp_path)})
    assert (type(error), kind_of(error.args[0])) == (kind, code)


@pytest.fixture(scope="module", params=["zh_CN.UTF-8", "zh_CN.GBK"])
def chinese(request):
    with translated(request.param) as server:
        yield server


def test_a_translated_refusal_is_named_and_legible(chinese, tmp_path):
    urls = {
        "database_password_refused": chinese.url("postgres").replace("//muster@", "//guarded:wrong@"),
        "database_host_refused": chinese.url("postgres").replace("//muster@", "//rejected@"),
        "database_connections_exhausted": set_up(chinese, [ROLE + " CONNECTION LIMIT 0", OWNED]),
        "database_refused": set_up(chinese, [ROLE, OWNED + " ALLOW_CONNECTIONS false"]),
    }
    for code in ("database_role_refused", "database_missing", "database_connect_denied"):
        urls[code] = set_up(chinese, MISTAKES[code])
    for code, url in urls.items():
        for hosts in (url, f"{url},{tmp_path}"):
            with pytest.raises((Unsupported, StoreUnavailable), match=r"用户|角色|数据库") as raised:
                check_url(hosts)
            assert kind_of(raised.value.args[0]) == code
    with pytest.raises(Unsupported, match="pg_dump failed"):
        write_dump(urls["database_password_refused"], tmp_path / "dump")


def test_requests_wait_after_a_translated_refusal_only_if_the_server_is_full(chinese):
    for limit, error in (("CONNECTION LIMIT 0", NoSpareConnection), ("ALLOW_CONNECTIONS 0", sa.exc.OperationalError)):
        url = set_up(chinese, [ROLE, f"{OWNED} {limit}"])
        with disposing(open_engine(url, component="api")) as engine, pytest.raises(error):
            engine.connect()


def test_a_refusal_that_has_passed_counts_as_the_connection_limit(postgres):
    options = {"host": str(postgres.folder), "user": "muster", "dbname": "postgres"}
    error = explain_refusal("connection failed: 致命错误:  客户端过多", options)
    assert kind_of(error.args[0]) == "database_connections_exhausted"


def test_an_invalid_url_is_refused_without_showing_its_password(tmp_path):
    for url in ("postgresql+psycopg://u:hunter2/d", f"postgresql+psycopg://u:hunter2@/d?host={tmp_path}&ssl=1"):
        with pytest.raises(Unsupported) as raised:
            check_url(url)
        assert (kind_of(raised.value.args[0]), "hunter2" in str(raised.value)) == ("database_url_invalid", False)


@pytest.mark.slow
def test_commands_and_components_report_the_cause(postgres, tmp_path, monkeypatch, capsys):
    url = set_up(postgres, MISTAKES["database_create_denied"])
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    monkeypatch.setattr(lifetime, "start_detached", lambda home: pytest.fail("started"))
    for words in (["up", "--isolation=off"], ["configure", "--ray=head:6379"]):
        refused = CliRunner().invoke(app, [*words, "--database", url])
        assert (refused.exit_code, "SCHEMA" in refused.output) == (3, True), refused.output
        assert not (tmp_path / "settings.json").exists()
    settings = prepare(Settings(home=tmp_path, database=url))
    assert "SCHEMA" in next(text for name, _, text in examine(settings) if name == "database")
    monkeypatch.setattr(sys, "argv", ["service", "tracker", "--home", str(tmp_path)])
    for name in ("replace_output_streams", "log_to_stderr"):
        monkeypatch.setattr(service, name, lambda *_: None)
    monkeypatch.setattr(service, "freeze_imports", nullcontext)
    monkeypatch.setattr(tempfile, "tempdir", tempfile.tempdir)
    assert service.main() == 1
    assert "SCHEMA" in capsys.readouterr().out


def test_only_up_refuses_a_new_database_that_is_unreachable(tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    monkeypatch.setattr(lifetime, "start_detached", lambda home: pytest.fail("started"))
    for words, code in ((["up", "--isolation=off"], 3), (["configure", "--ray=head:6379"], 0)):
        done = CliRunner().invoke(app, [*words, f"--database=postgresql:///d?host={tmp_path}"])
        assert (done.exit_code, "cannot connect" in done.output) == (code, True), done.output


def test_a_list_of_hosts_is_accepted():
    url = sa.make_url(parsers.database("postgres://u:p,q@a:1,[::1],c:3/d?sslmode=require"))
    assert (url.password, url.host, url.database) == ("p,q", None, "d")
    assert url.query == {"host": "a,::1,c", "port": "1,5432,3", "sslmode": "require"}


def test_a_read_only_host_of_a_list_is_skipped(postgres, tmp_path):
    single = set_up(postgres, [ROLE, OWNED, "ALTER DATABASE {0} SET default_transaction_read_only = on"])
    assert kind_of(check_url(single)) == "database_read_only"
    several = f"{single},{tmp_path}"
    with pytest.raises(StoreUnavailable, match="read-only"):
        check_url(several)
    with disposing(open_engine(f"{several}&target_session_attrs=any")) as engine, reading(engine):
        pass
