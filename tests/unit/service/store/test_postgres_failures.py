"""Vanished clients, read-only periods and connection limits on a real PostgreSQL server."""

import os
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from threading import Event

import pytest
import sqlalchemy as sa

from service.errors import StoreUnavailable, StoreUnwritable
from service.store import postgres as sessions
from service.store import tables as t
from service.store.bulk_tables import points
from service.store.engine import MIGRATION_LOCK, disposing, insert_many, open_databases, open_engine, reading, writing
from service.store.lease import NEWEST_TERM, new_term
from service.store.stalled_sessions import end_stalled_sessions
from tests.support.api.bench import Bench
from tests.support.builders import NOW
from tests.support.eventually import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]
LOCKS = {
    "row": sa.select(t.lease).with_for_update(),
    "advisory": sa.select(sa.func.pg_advisory_xact_lock(MIGRATION_LOCK)),
    "table": sa.text("ALTER TABLE lease ALTER COLUMN term SET NOT NULL"),
}
PARSE = b"\0SELECT 1\0\0\0"
STALLS = {
    "in a message": lambda client: os.write(client.socket, b"P" + struct.pack("!i", 4 + len(PARSE)) + PARSE + b"B\0"),
    "in a copy": lambda client: client.exec_(b"COPY links FROM STDIN"),
    "in a result": lambda client: client.send_query(b"SELECT repeat('x', 1000) FROM generate_series(1, 10000)"),
}
"""Ways to stop that the server's timeout for idle transactions misses."""


@pytest.fixture
def url(postgres):
    made = postgres.fresh()
    with disposing(open_engine(made)) as engine:
        new_term(engine, "first", NOW)
    return made


@pytest.fixture
def start(url):
    """Return a function that opens the database as a process of a component does."""
    with ExitStack() as stack:
        yield lambda component=None, url=url: stack.enter_context(disposing(open_engine(url, component=component)))


def execute(engine, statement):
    with writing(engine) as connection:
        connection.execute(statement)


def hold_lease(engine, is_over):
    with writing(engine) as connection:
        connection.execute(LOCKS["row"])
        is_over.wait()


def count_sessions(engine, condition):
    with reading(engine) as connection:
        query = f"SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND {condition}"
        return connection.scalar(sa.text(query))


@pytest.mark.parametrize("lock", LOCKS)
def test_an_idle_writer_loses_its_lock(start, monkeypatch, lock):
    monkeypatch.setattr(sessions, "IDLE_WRITER_SECONDS", 0.1)
    vanishing = start("api")
    other = start()
    for _ in range(2):
        with ThreadPoolExecutor() as pool, pytest.raises(StoreUnavailable), writing(vanishing) as connection:  # noqa: PT012
            connection.execute(LOCKS[lock])
            pool.submit(execute, other, LOCKS[lock]).result(30)


@pytest.mark.parametrize("stall", STALLS)
def test_a_controller_ends_all_transactions_of_a_stalled_process(start, monkeypatch, stall):
    vanishing = start("api")
    controller = start("controller")
    other = start()
    for _ in range(2):
        monkeypatch.setattr(sessions, "IDLE_WRITER_SECONDS", 600)
        is_over = Event()
        with ThreadPoolExecutor() as pool, writing(vanishing) as connection:
            connection.execute(NEWEST_TERM)
            STALLS[stall](connection.connection.driver_connection.pgconn)
            queued = pool.submit(hold_lease, vanishing, is_over)
            takeover = pool.submit(new_term, other, "next", NOW)
            try:
                eventually(lambda: count_sessions(other, "wait_event_type = 'Lock'") == 2)
                assert not end_stalled_sessions(controller)
                monkeypatch.setattr(sessions, "IDLE_WRITER_SECONDS", 0.1)
                eventually(lambda: end_stalled_sessions(controller))
                assert takeover.result(30)
            finally:
                is_over.set()
                connection.invalidate()
                connection.rollback()
        assert isinstance(queued.exception(), StoreUnavailable)


def test_a_stalled_writer_is_ended_before_anyone_waits(start, monkeypatch):
    """Behind a pooler, the waiter may have the only other connection."""
    controller = start("controller")
    with pytest.raises(StoreUnavailable), writing(start("api")) as writer:  # noqa: PT012
        writer.execute(LOCKS["advisory"])
        monkeypatch.setattr(sessions, "IDLE_WRITER_SECONDS", 0.05)
        eventually(lambda: end_stalled_sessions(controller))
        execute(controller, LOCKS["advisory"])


def test_a_slow_reader_is_ended_only_if_it_blocks_a_migration(start, monkeypatch):
    controller = start("controller")
    monkeypatch.setattr(sessions, "IDLE_WRITER_SECONDS", 0.05)
    with ThreadPoolExecutor() as pool, pytest.raises(StoreUnavailable), reading(start("api")) as reader:  # noqa: PT012
        reader.execute(sa.select(t.lease))
        is_silent = "state = 'idle in transaction' AND state_change < now() - interval '0.2 s'"
        eventually(lambda: count_sessions(controller, is_silent))
        assert not end_stalled_sessions(controller)
        migration = pool.submit(execute, start(), LOCKS["table"])
        eventually(lambda: end_stalled_sessions(controller))
        migration.result(30)


def test_a_command_keeps_its_long_transaction(start, monkeypatch):
    monkeypatch.setattr(sessions, "IDLE_WRITER_SECONDS", 0.01)
    other = start()
    with ThreadPoolExecutor() as pool, writing(start()) as restore:
        restore.execute(LOCKS["row"])
        pool.submit(execute, other, LOCKS["row"])
        eventually(lambda: count_sessions(other, "wait_event_type = 'Lock' AND query_start < now() - interval '0.1 s'"))
        assert not end_stalled_sessions(other)


def set_read_only(postgres, url, value):
    name = sa.make_url(url).database
    postgres.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = {value}")
    if value == "on":
        postgres.execute(f"SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE datname = '{name}'")


def test_the_api_reports_a_read_only_database_and_recovers(postgres, url, tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "RECHECK_SECONDS", 600)
    with closing(Bench(tmp_path, url)) as bench:
        job = bench.submit().json()["id"]
        for cycle in range(2):
            set_read_only(postgres, url, "on")
            for refused in (bench.user.get("/readyz"), bench.user.patch(f"/v1/jobs/{job}", json={"note": "lost"})):
                assert refused.status_code == 503
                assert refused.json()["detail_parts"]["values"]["why"]["kind"] == "database_read_only"
            assert bench.user.get(f"/v1/jobs/{job}").status_code == 200
            set_read_only(postgres, url, "off")
            with monkeypatch.context() as later:
                later.setattr(sessions, "RECHECK_SECONDS", 0)
                assert bench.user.patch(f"/v1/jobs/{job}", json={"note": str(cycle)}).status_code == 200


@pytest.mark.parametrize("component", sessions.POOL_SIZES)
def test_each_component_starts_read_only_and_resumes_writing(postgres, url, component):
    set_read_only(postgres, url, "on")
    engine, bulk = open_databases(url, url, component)
    assert bulk is engine

    def copy(step):
        with writing(engine) as connection:
            insert_many(connection, points, [{"job": "j", "name": "loss", "step": step, "generation": 1}])

    with disposing(engine):
        for write in (lambda: new_term(engine, "next", NOW), lambda: copy(1)):
            with pytest.raises(StoreUnwritable):
                write()
            set_read_only(postgres, url, "off")
            write()
            set_read_only(postgres, url, "on")


@pytest.mark.parametrize("limited", ["ROLE", "DATABASE"])
def test_api_load_leaves_connections_for_two_controllers(postgres, url, start, limited):
    name = sa.make_url(url).database
    postgres.execute(f"CREATE ROLE {name} LOGIN")
    postgres.execute(f"ALTER {limited} {name} CONNECTION LIMIT 8")
    own_url = url.replace("//muster@", f"//{name}@")
    api = start("api", own_url)
    is_over = Event()

    def request():
        while not is_over.is_set():
            with reading(api) as connection:
                connection.exec_driver_sql("SELECT pg_sleep(0.02)")
            served.append(True)
            is_over.wait(0.02)

    for _ in range(2):
        served = []
        is_over.clear()
        with ThreadPoolExecutor(10) as pool, ExitStack() as stack:
            stack.callback(is_over.set)
            requests = [pool.submit(request) for _ in range(10)]
            eventually(lambda: len(served) >= 30, 20)  # noqa: B023
            for _ in range(2):
                controller = stack.enter_context(disposing(open_engine(own_url, component="controller")))
                for _ in range(2):
                    stack.enter_context(reading(controller))
        assert [each.exception() for each in requests] == [None] * 10
        postgres.execute(f"SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE datname = '{name}'")
