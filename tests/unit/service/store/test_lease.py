"""Leader election among controllers that share a PostgreSQL database."""

import threading
import time
from collections.abc import Iterator
from datetime import timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy import Engine

from service.errors import LeaseLost
from service.store import lease, tables
from service.store.engine import open_engine, writing
from service.store.lease import ClockLease, new_term, writing_as_leader
from tests.support.builders import NOW
from tests.support.eventually import eventually
from tests.support.servers.postgres import Postgres

pytestmark = pytest.mark.postgres


@pytest.fixture
def engine(postgres: Postgres, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    monkeypatch.setattr(lease, "LEASE_DURATION", timedelta(seconds=0.5))
    made = open_engine(postgres.fresh())
    yield made
    made.dispose()


def test_leader_keeps_the_lease_while_it_renews(engine: Engine) -> None:
    first = ClockLease(engine, "a")
    second = ClockLease(engine, "b")
    assert first.is_held()
    until = time.monotonic() + 1
    while time.monotonic() < until:
        assert first.is_held()
        assert not second.is_held()
        time.sleep(0.05)


def test_stopped_controller_loses_the_lease(engine: Engine) -> None:
    first = ClockLease(engine, "a")
    second = ClockLease(engine, "b")
    assert first.is_held()
    term = new_term(engine, "a", NOW)
    assert eventually(second.is_held, 5), "the first one has said nothing for a while"
    new_term(engine, "b", NOW)
    assert not first.is_held()
    with pytest.raises(LeaseLost), writing_as_leader(engine, term):
        pass


def test_wrong_local_clock_does_not_extend_the_lease(engine: Engine) -> None:
    """The lease expires by the database's clock, which supplies `taken` and `until`."""
    assert ClockLease(engine, "a").is_held()
    with engine.connect() as connection:
        now = lease.clock(connection)
        until = connection.scalar(sa.select(tables.lease.c.until))
    assert until is not None
    assert until - now < timedelta(seconds=0.5)


def test_one_of_two_controllers_wins_on_an_empty_database(engine: Engine) -> None:
    """The second one waits for the first one's row, which no other transaction sees yet."""
    second = ClockLease(engine, "b")
    found = list[bool]()
    with writing(engine) as connection:
        lease._make_row(connection)
        connection.execute(
            sa.update(tables.lease).values(holder="a", until=lease.clock(connection) + timedelta(hours=1))
        )
        waiting = threading.Thread(target=lambda: found.append(second.is_held()))
        waiting.start()
        waiting.join(0.3)
        assert waiting.is_alive()
    waiting.join(5)
    assert found == [False]


def test_prepared_statements_are_disabled_for_poolers(engine: Engine) -> None:
    with engine.connect() as connection:
        for _ in range(10):
            connection.execute(sa.select(tables.lease.c.term))
        assert connection.exec_driver_sql("SELECT count(*) FROM pg_prepared_statements").scalar() == 0
