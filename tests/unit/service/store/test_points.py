"""Packed metric points read like rows, whatever the order in which they arrive."""

import math
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa

from service.errors import StoreUnwritable
from service.store.bulk_tables import blocks, points
from service.store.engine import insert_many, reading, writing
from service.store.lease import new_term
from service.store.telemetry import points as stored
from service.store.telemetry.bulk import BulkStore
from service.store.telemetry.metrics import Series, count_points, find_last_value, find_latest, find_points
from tests.support.builders import NOW, at
from tests.support.databases import Databases
from tests.support.eventually import eventually
from workers.common.wire.reports import Record

INTERVALS = {"loss": 1, "rate": 7, "eval": 600}


class Metrics(Databases):
    """A job's stored points, and the same in a dictionary."""

    def __init__(self, folder, url):
        super().__init__(folder, url)
        self.store = BulkStore(self.engine, self.bulk_engine, new_term(self.engine, "test", NOW))
        self.expected = {}

    def add(self, steps, generation=1):
        """Store the metrics of these steps, and return the events."""
        records = [
            Record("metric", generation, step, name, math.nan if step % 97 == 0 else step * 7919 % 1000 / 8)
            for step in steps
            for name, interval in INTERVALS.items()
            if step % interval == 0
        ]
        now = at(len(self.expected) + 0.000123)
        for record in records:
            row = {"name": record.name, "step": record.step, "value": record.value, "generation": generation, "at": now}
            self.expected.setdefault((record.step, record.name), row)
        return self.store.keep("j", records, now)

    def read(self, query, *arguments):
        with reading(self.bulk_engine) as connection:
            return query(connection, "j", *arguments)

    def count_rows(self):
        with reading(self.bulk_engine) as connection:
            return connection.scalar(sa.select(sa.func.count()).select_from(points))

    def check(self):
        rows = [row for _, row in sorted(self.expected.items())]
        assert self.read(count_points) == len(rows)
        assert str(self.read(find_latest)["loss"]) == str(
            next((r["step"], r["value"]) for r in rows[::-1] if r["name"] == "loss")
        )
        for after, until, limit in ((-1, None, None), (-1, None, 300), (250, 1030, 9999), (511, None, 1), (9, 3, 5)):
            wanted = [row for row in rows if after < row["step"] <= (until or 9999)]
            assert describe(self.read(find_points, Series(None, after, until, limit))) == describe(wanted[:limit])
            for buckets in (1, 3, 40):
                check_buckets(self.read(find_points, Series(None, after, until, buckets=buckets)), wanted, buckets)
        for until in (None, 3, 255, 258, 700):
            values = [row["value"] for row in rows if row["name"] == "rate" and row["step"] <= (until or 9999)]
            assert str(self.read(find_last_value, "rate", until)) == str(values[-1] if values else None)


def describe(rows):
    return [(row["name"], row["step"], str(row["value"]), row["generation"], row["at"]) for row in rows]


def check_buckets(found, rows, most):
    assert sum(bucket["count"] for bucket in found) == len(rows)
    assert sum(bucket["name"] == "loss" for bucket in found) <= most
    for bucket in found:
        own = [
            row for row in rows if row["name"] == bucket["name"] and bucket["first"] <= row["step"] <= bucket["step"]
        ]
        values = [row["value"] for row in own if not math.isnan(row["value"])]
        assert (bucket["first"], bucket["step"], bucket["at"]) == (own[0]["step"], own[-1]["step"], own[-1]["at"])
        assert (bucket["count"], bucket["nan_count"]) == (len(own), len(own) - len(values))
        if values:
            assert (bucket["min"], bucket["max"], bucket["mean"]) == (
                min(values),
                max(values),
                sum(values) / len(values),
            )


@pytest.fixture
def metrics(tmp_path, database):
    with closing(Metrics(tmp_path, database)) as made:
        yield made


@pytest.mark.slow
def test_points_in_any_order_are_packed_and_read_back(metrics):
    late = [5, 256, 511, 700]
    steps = [step for step in range(1, 1400) if step not in late]
    draw = random.Random(0)
    while steps:
        size = draw.choice([1, 30, 600])
        assert metrics.add(steps[:size]) == []
        del steps[:size]
    assert metrics.add([*late, 6, 97, 1399], generation=2) == []
    assert metrics.count_rows() < stored.STEPS_PER_BLOCK
    metrics.check()
    [event] = metrics.store.keep("j", [Record("metric", 3, 300, "loss", -1.0)], NOW)
    assert event.kind == "DIVERGENCE"


@pytest.mark.slow
@pytest.mark.parametrize("step", [511, 600])
def test_a_rewind_into_a_packed_block(metrics, step):
    metrics.add(range(1, 1100))
    metrics.store.rewind("j", step)
    metrics.expected = {key: row for key, row in metrics.expected.items() if row["step"] <= step}
    metrics.check()
    metrics.add(range(step - 5, 800), generation=2)
    metrics.check()


@pytest.mark.slow
def test_a_job_of_an_earlier_release_continues(metrics):
    rows = [{"name": "loss", "step": step, "value": step / 8, "generation": 1, "at": None} for step in range(1, 700)]
    metrics.expected = {(row["step"], "loss"): row for row in rows}
    with writing(metrics.bulk_engine) as connection:
        insert_many(connection, points, [row | {"job": "j"} for row in rows])
        stored.update_aggregates(connection, "j", ["loss"], [1, 699])
    metrics.add(range(700, 1100))
    metrics.check()
    with reading(metrics.bulk_engine) as connection:
        packed = sa.select(blocks.c.number).where(blocks.c.name == "loss", blocks.c.packed.is_not(None))
        assert sorted(connection.scalars(packed)) == [1, 2, 3]


def test_a_page_of_points_does_not_read_the_later_blocks(metrics, monkeypatch):
    metrics.add(range(1, 2000))
    decoded = []
    decode = stored._decode
    monkeypatch.setattr(stored, "_decode", lambda data: decoded.append(data) or decode(data))
    assert len(metrics.read(find_points, Series("loss", 100, limit=200))) == 200
    assert len(decoded) == 2


def test_non_finite_values_are_the_same_once_packed(metrics):
    values = [math.inf, -math.inf, math.nan, 1e300, 5e-324]
    records = [Record("metric", 1, step, "loss", value) for step, value in enumerate(values)]
    answers = []
    for more in ([], [Record("metric", 1, 600, "loss", 1.0), Record("metric", 1, 300, "loss", 1.0)]):
        assert metrics.store.keep("j", records + more, NOW) == []
        assert metrics.store.keep("j", records, NOW) == []
        answers.append([metrics.read(find_points, Series(until=9, buckets=buckets)) for buckets in (None, 1)])
    assert metrics.count_rows() == 1
    assert str(answers[0]) == str(answers[1])
    assert [str(row["value"]) for row in answers[1][0]] == ["inf", "-inf", "nan", "inf", "5e-324"]


@pytest.mark.postgres
def test_a_deposed_controller_and_its_successor_store_each_point_once(tmp_path, postgres):
    waiting = sa.text("SELECT count(*) FROM pg_locks WHERE NOT granted")
    with closing(Metrics(tmp_path, postgres.fresh())) as metrics, ThreadPoolExecutor(1) as pool:
        metrics.add(range(1, 250))
        with writing(metrics.bulk_engine) as connection:
            rows = [{"name": "loss", "step": step, "value": 0.5, "generation": 1, "at": NOW} for step in (251, 256)]
            stored.add_points(connection, "j", rows)
            metrics.expected |= {(row["step"], "loss"): row for row in rows}
            events = pool.submit(metrics.add, range(250, 260))
            eventually(lambda: connection.scalar(waiting))
        assert [event.kind for event in events.result()] == ["DIVERGENCE"] * 2
        metrics.check()


@pytest.mark.postgres
def test_a_full_disk_is_reported_as_an_outage(tmp_path, postgres):
    refuse = """
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER refuse BEFORE INSERT ON points EXECUTE FUNCTION refuse()
    """
    with closing(Metrics(tmp_path, postgres.fresh())) as metrics:
        with writing(metrics.bulk_engine) as connection:
            connection.exec_driver_sql(refuse)
        with pytest.raises(StoreUnwritable):
            metrics.add([1])
