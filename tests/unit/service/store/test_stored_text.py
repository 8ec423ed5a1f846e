"""No text from a rank, a node or a user makes a database refuse a write."""

import math

import pytest
import sqlalchemy as sa

from service.control.state.job import Event
from service.control.state.observation import Node
from service.store import tables as t
from service.store.bulk_tables import lines, points
from service.store.engine import reading, writing
from service.store.job_state.jobs import JobStore
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from service.store.telemetry.bulk import BulkStore
from service.store.text import clean_text
from tests.support.builders import NOW, spec
from tests.support.databases import Databases
from workers.common.messages.reason import Reason, is_repeat
from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import Batch, Record

BAD = "c\0a\udc80t 猫🐈 \\u0000"
CLEAN = "c\ufffda\ufffdt 猫🐈 \\u0000"


@pytest.fixture
def databases(tmp_path, database):
    made = Databases(tmp_path, database)
    RequestStore(made.engine).submit("job", spec(), NOW)
    yield made
    made.close()


def select(engine, *columns):
    with reading(engine) as connection:
        return connection.execute(sa.select(*columns)).all()


def test_text_and_json_columns_are_cleaned(databases):
    engine = databases.engine
    store = JobStore(engine, new_term(engine, BAD * 50, NOW))
    store.add_events("job", 1, [Event("NOTE", Reason.of("evidence", why=BAD, seen=BAD))] * 2, NOW)
    store.show_nodes([Node("a", BAD * 50, {BAD: math.nan}, labels={BAD: BAD})], NOW)
    with writing(engine) as connection:
        connection.execute(sa.update(t.jobs).values(failure={"text": BAD, "step": 3}, trouble=BAD))
    # PostgreSQL accepts NUL in a JSON column, but then refuses to extract any of its fields.
    assert select(engine, t.jobs.c.failure["text"].as_string(), t.jobs.c.trouble) == [(CLEAN, CLEAN)]
    assert is_repeat(BAD, CLEAN)
    assert select(engine, t.events.c.kind, t.events.c.text_parts["values", "why"].as_string())[1:] == [("NOTE", CLEAN)]
    assert select(engine, t.nodes.c.total, t.nodes.c.labels) == [({CLEAN: None}, {CLEAN: CLEAN})]
    assert select(engine, sa.select(t.nodes.c.id).filter_by(name=BAD * 50).scalar_subquery()) == [("a",)]


def test_repeated_records_are_stored_once(databases):
    store = BulkStore(databases.engine, databases.bulk_engine, new_term(databases.engine, "test", NOW))
    names = (BAD, "m" * 3000 + "a", "m" * 3000 + "b")
    anomaly = Reason.of("evidence", why=BAD, seen="", step=1)
    records = [Record("metric", 1, 1, name, value) for value, name in enumerate(names)]
    records += [Record("line", 1, 1, BAD, 0.0), Record("anomaly", 1, 1, anomaly, 0.0, anomaly.parts)]
    for _ in range(2):
        assert store.take("job", 1, len(records), records, NOW) == []
    assert sorted(select(databases.bulk_engine, points.c.value)) == [(0,), (1,), (2,)]
    assert select(databases.bulk_engine, lines.c.text) == [(CLEAN,)]
    assert select(databases.engine, t.events.c.kind).count(("ANOMALY",)) == 1


@pytest.mark.parametrize("length", [4, 12, 63])
def test_cleaning_is_idempotent(length):
    cleaned = clean_text(BAD * 9, length)
    assert (len(cleaned), clean_text(cleaned, length)) == (length, cleaned)


def test_a_rank_can_report_a_lone_surrogate():
    batch = Batch(1, (Record("line", 1, 1, Reason(BAD), math.inf),))
    assert decode(Batch, encode(batch)).records == (Record("line", 1, 1, CLEAN, math.inf),)
