"""Encrypted storage of team secrets, on both databases."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from service.control.effects import work_of
from service.errors import Conflict, NotFound, Unsupported
from service.store.access import secrets as module
from service.store.access.secret_key import KEY_FILE, ensure_key
from service.store.access.secrets import NotSecretOwner, SecretStore
from service.store.engine import writing
from service.store.tables import teams
from service.store.tables.identity import team_secrets
from tests.support.builders import NOW, job, spec
from tests.support.databases import Databases

VALUE = "QZXJ-密钥\nKWVY"


@pytest.fixture
def engine(tmp_path, database):
    databases = Databases(tmp_path, database)
    with writing(databases.engine) as connection:
        connection.execute(teams.insert().values(name="other"))
    yield databases.engine
    databases.close()


@pytest.fixture
def store(engine, tmp_path):
    made = SecretStore(engine, tmp_path)
    made.put("default", "KEY", VALUE, "ann", NOW, is_admin=False)
    return made


def attach(store, *names, team="default"):
    state = job(spec=spec(secrets=list(names)), team=team)
    work = store.attach(work_of(state, 1, ""), state)
    return work.secret_errors or work.secrets


def test_a_job_gets_only_the_listed_secrets_of_its_team(store, engine):
    store.put("default", "UNUSED", "unused", "ann", NOW, is_admin=False)
    assert attach(store, "KEY") == {"KEY": VALUE}
    assert attach(store, "KEY", team="other") == {"KEY": "secret_missing"}
    with writing(engine) as connection:
        assert all(b"QZXJ" not in row.ciphertext for row in connection.execute(team_secrets.select()))
        connection.execute(team_secrets.update().values(team="other"))
    assert attach(store, "KEY", team="other") == {"KEY": "secret_undecryptable"}
    with writing(engine) as connection:
        connection.execute(teams.delete().where(teams.c.name == "other"))
        assert connection.execute(team_secrets.select()).all() == []


def test_a_lost_key_is_reported_until_the_secret_is_set_again(store, tmp_path):
    (tmp_path / KEY_FILE).unlink()
    assert attach(store, "KEY") == {"KEY": "secret_undecryptable"}
    (tmp_path / KEY_FILE).mkdir()
    assert attach(store, "KEY") == {"KEY": "secret_key_unreadable"}
    (tmp_path / KEY_FILE).rmdir()
    store.put("default", "NEW", "new", "ann", NOW, is_admin=False)
    assert [(secret.name, secret.is_usable) for secret in store.describe("default")] == [("KEY", False), ("NEW", True)]
    store.put("default", "KEY", "again", "ann", NOW, is_admin=False)
    assert attach(store, "KEY", "NEW") == {"KEY": "again", "NEW": "new"}


def test_ownership_and_the_count_limit(store, monkeypatch):
    monkeypatch.setattr(module, "MAX_TEAM_SECRETS", 1)
    with pytest.raises(NotSecretOwner):
        store.put("default", "KEY", "taken", "bo", NOW, is_admin=False)
    with pytest.raises(NotSecretOwner):
        store.delete("default", "KEY", "bo", is_admin=False)
    with pytest.raises(Conflict):
        store.put("default", "SECOND", "value", "bo", NOW, is_admin=True)
    with pytest.raises(NotFound):
        store.put("nobody", "KEY", "value", "bo", NOW, is_admin=True)
    store.put("default", "KEY", "replaced", "bo", NOW, is_admin=True)
    assert attach(store, "KEY") == {"KEY": "replaced"}
    store.delete("default", "KEY", "bo", is_admin=False)
    assert attach(store, "KEY") == {"KEY": "secret_missing"}


def test_concurrent_creators_agree_on_one_private_key(tmp_path):
    barrier = Barrier(4)

    def create(_):
        barrier.wait()
        return ensure_key(tmp_path)

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(create, range(4)))) == 1
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [(KEY_FILE, 0o600)]


def test_a_malformed_key_is_not_replaced(tmp_path):
    (tmp_path / KEY_FILE).write_text("abc")
    with pytest.raises(Unsupported):
        ensure_key(tmp_path)
    assert (tmp_path / KEY_FILE).read_text() == "abc"
