"""Fencing, versioning and idempotency of the SQL store."""

import os
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import Engine
from sqlalchemy.exc import IntegrityError

from service.control.health.drill import Strike
from service.control.health.witnesses import group_crashes
from service.control.lifecycle.draft import Decision
from service.control.state.job import Event, Generation, GenerationState, Host, HostState, Job, Phase
from service.control.state.observation import Node
from service.errors import Conflict, Fenced, LeaseLost, NotFound
from service.store import tables as t
from service.store.bulk_tables import bulk_metadata
from service.store.engine import MIGRATIONS, list_versions, migrate, reading, writing
from service.store.job_state.drills import DrillStore
from service.store.job_state.jobs import JobStore, RankRow, Versioned
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import FileLease, new_term
from service.store.resources.cordons import CordonStore
from service.store.rows import generation_from
from service.store.telemetry.bulk import BulkStore
from service.store.telemetry.logs import Wanted
from service.store.telemetry.metrics import Series
from tests.support.builders import NOW, at, generation, host, live, spec
from tests.support.databases import Databases
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Record


class Bench(Databases):
    """One migrated database with a controller's and an API's view of it."""

    def __init__(self, folder: Path, url: str | None) -> None:
        super().__init__(folder, url)
        self.wishes = RequestStore(self.engine)
        self.queries = Queries(self.engine, self.bulk_engine)
        self.lead()

    def lead(self) -> None:
        self.term = new_term(self.engine, "test", NOW)
        self.jobs = JobStore(self.engine, self.term)
        self.bulk = BulkStore(self.engine, self.bulk_engine, self.term)

    def submit(self, job: str = "j1") -> Versioned:
        self.wishes.submit(job, spec(), NOW)
        return self.jobs.load(job)

    def commit(
        self,
        before: Versioned,
        job: Job,
        current: Generation | None = None,
        hosts: tuple[Host, ...] = (),
        *events: Event,
    ) -> Versioned:
        return self.jobs.commit(before, Decision(job, current, hosts, events), at(1))


@pytest.fixture
def bench(tmp_path: Path, database: str | None) -> Iterator[Bench]:
    made = Bench(tmp_path, database)
    yield made
    made.close()


def launched(bench: Bench) -> Versioned:
    before = bench.submit()
    job = replace(before.snapshot.job, phase=Phase.LAUNCHING, generation=1, next_host=3, reason="starting")
    return bench.commit(before, job, generation(), (host(1), host(2)), Event("LAUNCHING", "starting"))


def test_migrations_match_the_schema(bench: Bench) -> None:
    for engine, metadata, table in (
        (bench.engine, t.metadata, "alembic_version"),
        (bench.bulk_engine, bulk_metadata, "alembic_version_bulk"),
    ):
        names = set(metadata.tables)  # PostgreSQL has both schemas in one database
        opts = {
            "compare_type": False,
            "version_table": table,
            "include_name": lambda name, kind, _parents, names=names: kind != "table" or name in names,
        }
        with engine.connect() as connection:
            context = MigrationContext.configure(connection, opts=opts)
            assert compare_metadata(context, metadata) == []


def test_migrating_again_changes_nothing(bench: Bench) -> None:
    bench.submit()
    migrate(bench.engine, "truth")
    migrate(bench.bulk_engine, "bulk")
    assert bench.queries.job("j1")["phase"] == "WAITING"


def test_committed_rows_round_trip(bench: Bench) -> None:
    after = launched(bench)
    again = bench.jobs.load("j1")
    assert again == after
    assert again.snapshot.generation == generation()
    assert again.snapshot.hosts == (host(1), host(2))
    assert again.snapshot.job.spec == spec()


def test_a_job_has_each_note_once(bench: Bench) -> None:
    row = bench.submit()
    for step, text in enumerate("aba", 1):
        row = bench.commit(row, replace(row.snapshot.job, step=step), None, (), Event("NOTE", text))
    with reading(bench.engine) as connection:
        assert sorted(connection.scalars(sa.select(t.events.c.text).filter_by(kind="NOTE"))) == ["a", "b"]


def test_an_unchanged_decision_writes_nothing(bench: Bench) -> None:
    before = launched(bench)
    snapshot = before.snapshot
    assert bench.commit(before, snapshot.job, snapshot.generation, snapshot.hosts) is before


def test_concurrently_changed_row_is_not_overwritten(bench: Bench) -> None:
    before = bench.submit()
    bench.wishes.scale("j1", 3, at(1))
    with pytest.raises(Fenced):
        bench.commit(before, replace(before.snapshot.job, reason="old"))
    assert bench.jobs.load("j1").snapshot.job.desired_ranks == 3


def test_deposed_controller_cannot_write(bench: Bench) -> None:
    """The store refuses every write of an expired term."""
    before = bench.submit()
    old = bench.jobs
    old_bulk = bench.bulk
    bench.lead()
    with pytest.raises(LeaseLost):
        old.commit(before, Decision(replace(before.snapshot.job, reason="x"), None, ()), at(1))
    with pytest.raises(LeaseLost):
        old.show_ranks("j1", [])
    with pytest.raises(LeaseLost):
        old.show_nodes([], NOW)
    with pytest.raises(LeaseLost):
        old.add_events("j1", 1, [Event("X", "y")], NOW)
    with pytest.raises(LeaseLost):
        old_bulk.take("j1", 1, 1, [], NOW)
    with pytest.raises(LeaseLost):
        old_bulk.forget_checkpoint("j1", 1)
    assert bench.jobs.load("j1") == before


def test_the_database_allows_one_open_generation(bench: Bench) -> None:
    before = launched(bench)
    job = replace(before.snapshot.job, generation=2)
    with pytest.raises(IntegrityError):
        bench.commit(before, job, generation(2, (3,)))


def test_the_database_allows_no_success_without_a_result(bench: Bench) -> None:
    before = bench.submit()
    with pytest.raises(IntegrityError):
        bench.commit(before, replace(before.snapshot.job, phase=Phase.SUCCEEDED))


def test_past_failures_are_read_from_generations(bench: Bench) -> None:
    before = launched(bench)
    ended = live(
        state=GenerationState.ENDED, ended_at=at(2), outcome="RANK_CRASH", cause="why", seconds={"cause_step": 4}
    )
    job = replace(before.snapshot.job, phase=Phase.DRAINING, ending=Phase.WAITING)
    gone = tuple(replace(item, state=HostState.GONE) for item in before.snapshot.hosts)
    after = bench.commit(before, job, ended, gone)
    assert [(item.kind, item.step, item.cause) for item in after.snapshot.past] == [("RANK_CRASH", 4, "why")]
    assert after.snapshot.hosts == ()
    assert bench.jobs.gone_hosts(["j1"]) == {("j1", 1): "a", ("j1", 2): "a"}


def test_commit_reloads_only_generations_that_may_have_changed(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """A job may have thousands, and is committed twice a second."""
    after = launched(bench)
    read = list[int]()

    def counted(row: Any) -> Generation:
        read.append(row["number"])
        return generation_from(row)

    monkeypatch.setattr("service.store.job_state.jobs.generation_from", counted)
    for number in range(2, 6):
        before = after.snapshot
        ended = replace(
            before.generation or generation(), state=GenerationState.ENDED, ended_at=at(number), live_at=NOW
        )
        decision = Decision(replace(before.job, generation=number), live(number), before.hosts, closed=(ended,))
        after = bench.jobs.commit(after, decision, at(number))
    assert read == [1, 2, 2, 3, 3, 4, 4, 5]
    assert after == bench.jobs.load("j1")
    assert len(after.snapshot.generation_speeds) == 5


def test_ended_job_shows_no_ranks_after_a_controller_crash(bench: Bench) -> None:
    """The next controller reconciles only active jobs."""
    before = launched(bench)
    bench.jobs.show_ranks("j1", [RankRow(1, 0, 1, 0, 2, "a", 7, "training")])
    bench.commit(before, replace(before.snapshot.job, phase=Phase.CANCELLED), before.snapshot.generation)
    assert bench.queries.ranks("j1") == []


def test_versions_show_only_jobs_that_have_not_ended(bench: Bench) -> None:
    bench.submit("j1")
    before = bench.submit("j2")
    bench.commit(before, replace(before.snapshot.job, phase=Phase.CANCELLED))
    assert set(bench.jobs.versions()) == {"j1"}


def test_request_changes_the_etag(bench: Bench) -> None:
    bench.submit()
    before = bench.queries.etag("j1")
    bench.wishes.scale("j1", 2, at(1))
    assert bench.queries.etag("j1") != before
    assert bench.queries.job("j1")["etag"] == bench.queries.etag("j1")


def test_checkpoint_requests_are_distinct_while_steps_are_redone(bench: Bench) -> None:
    before = launched(bench)
    bench.commit(before, replace(before.snapshot.job, phase=Phase.RUNNING, step=70, replaying_from=40))
    for wanted in (70, 71, 72):
        bench.wishes.save("j1", at(2))
        assert bench.jobs.load("j1").snapshot.job.desired_save == wanted


def test_cancel_is_stored_once_and_refused_after_another_end(bench: Bench) -> None:
    before = bench.submit()
    bench.wishes.cancel("j1", at(1))
    bench.wishes.cancel("j1", at(2))
    assert [event["kind"] for event in bench.queries.events("j1", 0, 10)] == ["SUBMITTED", "CANCEL"]
    with pytest.raises(Conflict):
        bench.wishes.scale("j1", 2, at(3))
    before = bench.jobs.load("j1")
    bench.commit(before, replace(before.snapshot.job, phase=Phase.FAILED))
    with pytest.raises(Conflict):
        bench.wishes.scale("j1", 2, at(3))


def test_eviction_by_rank_number_is_stored_by_host(bench: Bench) -> None:
    launched(bench)
    bench.jobs.show_ranks("j1", [RankRow(7, 0, 1, 0, 2, "a", 7, "training")])
    before = bench.queries.etag("j1")
    bench.wishes.leave("j1", 0)
    asked = bench.queries.etag("j1")
    assert asked != before
    bench.wishes.leave("j1", 0)
    assert bench.queries.etag("j1") == asked, "asking again changes nothing"
    assert bench.jobs.load("j1").snapshot.job.desired_leaving == (7,)
    with pytest.raises(NotFound, match="has no rank 3 now"):
        bench.wishes.leave("j1", 3)
    bench.wishes.cancel("j1", at(4))
    with pytest.raises(Conflict):
        bench.wishes.leave("j1", 0)


def test_an_unknown_job_is_not_found(bench: Bench) -> None:
    for ask in (bench.queries.job, bench.queries.etag, bench.queries.generations, bench.queries.ranks):
        with pytest.raises(NotFound):
            ask("nobody")
    with pytest.raises(NotFound):
        bench.wishes.cancel("nobody", NOW)


def points(*steps: int, value: float = 1.0, generation: int = 1) -> list[Record]:
    return [Record("metric", generation, step, "loss", value / step) for step in steps]


def test_gaps_in_metrics(bench: Bench) -> None:
    """All ranks report each point. It is stored once, and a duplicate causes no event."""
    launched(bench)
    assert bench.bulk.take("j1", 1, 3, points(1, 2, 3), NOW) == []
    assert bench.bulk.take("j1", 2, 3, points(1, 2, 3), NOW) == []
    assert bench.bulk.take("j1", 1, 5, points(3, 4), NOW) == []
    assert [row["step"] for row in bench.queries.metrics("j1", Series("loss"))] == [1, 2, 3, 4]


def plainly(values: dict[int, float], low: int, high: int) -> tuple[int, float, float, float]:
    part = [value for step, value in values.items() if low <= step <= high]
    return len(part), min(part), max(part), sum(part) / len(part)


@pytest.mark.slow
def test_many_points_are_aggregated(bench: Bench) -> None:
    """Most of the range comes from block aggregates, and both ends come from raw points."""
    launched(bench)
    values = {step: float(step * 7919 % 1000) for step in range(1, 4100) if step % 900}
    records = [Record("metric", 1, step, "loss", value) for step, value in values.items()]
    for begin in range(0, len(records), 777):
        bench.bulk.take("j1", 1, begin, records[begin : begin + 777], NOW)
    for after, until in (-1, None), (300, None), (-1, 4000), (511, 3583), (700, 1500):
        for buckets in 1, 3, 7, 100:
            check_downsampling(bench, values, after, until, buckets)


def check_downsampling(bench, values, after, until, buckets):
    rows = bench.queries.metrics("j1", Series(None, after, until, buckets=buckets))
    assert 1 <= len(rows) <= buckets
    assert rows[0]["first"] == min(step for step in values if step > after)
    assert rows[-1]["step"] == max(step for step in values if step <= (until or 9999))
    assert all(before["step"] < row["first"] for before, row in pairwise(rows))
    for row in rows:
        expected = plainly(values, row["first"], row["step"])
        assert (row["count"], row["min"], row["max"], row["mean"]) == pytest.approx(expected)


@pytest.mark.parametrize("last", [4, 600], ids=["points", "blocks"])
def test_non_finite_points_and_their_aggregates(bench: Bench, last: int) -> None:
    launched(bench)
    series = {
        "both": "1.0 inf -inf 3.0",
        "down": "1.0 -inf nan 3.0",
        "gap": "1.0 nan nan 3.0",
        "none": "nan nan nan nan",
        "tiny": "0.0 0.0 0.0 5e-324",
        "up": "1.0 inf 2.0 3.0",
    }
    steps = (1, last // 2, last // 2 + 1, last)
    records = [
        Record("metric", 1, step, name, float(value))
        for name, values in series.items()
        for step, value in zip(steps, values.split(), strict=True)
    ]
    bench.bulk.take("j1", 1, len(records), records, NOW)
    for name, values in series.items():
        assert [str(row["value"]) for row in bench.queries.metrics("j1", Series(name))] == values.split()
    rows = bench.queries.metrics("j1", Series(buckets=1))
    assert {row["name"]: "{min} {max} {mean} {nan_count}/{count}".format(**row) for row in rows} == {
        "both": "-inf inf nan 0/4",
        "down": "-inf 3.0 -inf 1/4",
        "gap": "1.0 3.0 2.0 2/4",
        "none": "nan nan nan 4/4",
        "tiny": "0.0 5e-324 0.0 0/4",
        "up": "1.0 inf inf 0/4",
    }


def test_latest_non_finite_values_are_stored(bench: Bench) -> None:
    before = launched(bench)
    job = replace(before.snapshot.job, metrics={"loss": 0.5, "up": "inf", "down": "-inf", "gap": "nan", "old": None})
    assert bench.commit(before, job, generation(), before.snapshot.hosts).snapshot.job.metrics == job.metrics
    status = bench.queries.job("j1")
    assert status["metrics"] == {"loss": 0.5, "up": None, "down": None, "gap": None, "old": None}
    assert status["non_finite_metrics"] == {"up": "inf", "down": "-inf", "gap": "nan"}


def test_another_value_for_the_same_point_is_a_divergence(bench: Bench) -> None:
    launched(bench)
    bench.bulk.take("j1", 1, 2, points(1, 2), NOW)
    events = bench.bulk.take("j1", 1, 3, points(2, value=1.5, generation=2), NOW)
    assert [event.kind for event in events] == ["DIVERGENCE"]
    assert Reason.of("diverges", name="loss", step=2, value=0.75, generation=2, stored=0.5) in events[0].text
    assert bench.queries.metrics("j1", Series("loss", after=1))[0]["value"] == 0.5


def test_two_values_within_one_batch_are_a_divergence(bench: Bench) -> None:
    launched(bench)
    events = bench.bulk.take("j1", 1, 2, points(2) + points(2, value=3), NOW)
    assert [event.kind for event in events] == ["DIVERGENCE"]


def test_nan_equals_nan(bench: Bench) -> None:
    launched(bench)
    nan = [Record("metric", 1, 1, "loss", float("nan"))]
    assert bench.bulk.take("j1", 1, 1, nan, NOW) == []
    assert bench.bulk.take("j1", 2, 1, nan, NOW) == []


def test_extreme_values_do_not_block_a_job(bench: Bench) -> None:
    """PostgreSQL rejects NaN in JSON, and sums that overflow."""
    before = launched(bench)
    result = {"evaluation": {"perplexity": float("inf"), "accuracy": 0.5}, "steps": [1, float("nan")]}
    after = bench.commit(before, replace(before.snapshot.job, result=result), generation(), before.snapshot.hosts)
    assert after.snapshot.job.result == {"evaluation": {"perplexity": None, "accuracy": 0.5}, "steps": [1, None]}
    assert bench.bulk.take("j1", 1, 9, points(*range(1, 10), value=1.7e308), NOW) == []
    assert bench.bulk.take("j1", 2, 9, points(*range(1, 10), value=1.7e308), NOW) == []


def test_timestamps_are_utc_in_any_database_time_zone(bench: Bench) -> None:
    bench.submit()
    if bench.engine.dialect.name == "postgresql":
        with writing(bench.engine) as connection:
            connection.exec_driver_sql("SET TIME ZONE 'Asia/Shanghai'")
            created = connection.scalar(sa.select(t.jobs.c.created))
        assert str(created) == str(NOW)
    assert str(bench.queries.job("j1")["created"]) == str(NOW)


def test_queueing_time_is_that_of_the_oldest_waiting_job(bench: Bench) -> None:
    """The job's row changes with every update of the free capacity."""
    before = bench.submit()
    bench.commit(before, replace(before.snapshot.job, reason="needs 2; free: 1"))
    assert bench.queries.summary(at(7200)).queue == 7200


def test_different_epoch_ledger_is_a_divergence(bench: Bench) -> None:
    launched(bench)
    assert bench.bulk.take("j1", 1, 1, [Record("epoch", 1, 4, "aa", 0.0)], NOW) == []
    assert bench.bulk.take("j1", 2, 1, [Record("epoch", 1, 4, "aa", 0.0)], NOW) == []
    assert len(bench.bulk.take("j1", 1, 2, [Record("epoch", 2, 4, "bb", 0.0)], NOW)) == 1
    assert [row["ledger"] for row in bench.queries.epochs("j1")] == ["aa"]


def test_records_are_acknowledged_whatever_else_changes(bench: Bench) -> None:
    before = launched(bench)
    bench.bulk.take("j1", 1, 9, points(1), NOW)
    row = RankRow(1, 0, 1, 0, 2, "a", 7, "training")
    bench.jobs.show_ranks("j1", [row])
    snapshot = before.snapshot
    leaving = replace(snapshot.hosts[0], leaves="told to go")
    bench.commit(before, snapshot.job, snapshot.generation, (leaving, snapshot.hosts[1]))
    assert (bench.jobs.drained("j1", 1), bench.jobs.drained("j1", 2)) == (9, 0)
    assert [item["state"] for item in bench.queries.ranks("j1")] == ["training"]


def written(*texts: str, generation: int = 1) -> list[Record]:
    return [Record("line", generation, 3, text, at(index).timestamp()) for index, text in enumerate(texts)]


def texts(bench: Bench, rank: int | None = None, number: int | None = None, **wanted: Any) -> list[str]:
    return [row["text"] for row in bench.queries.lines("j1", Wanted(**wanted), rank, number)]


def test_redelivered_log_line_is_stored_once(bench: Bench) -> None:
    """A crash between the two databases repeats what was not acknowledged."""
    launched(bench)
    bench.bulk.take("j1", 1, 2, written("one", "two"), NOW)
    bench.bulk.take("j1", 1, 3, written("one", "two", "three"), NOW)
    assert texts(bench) == ["one", "two", "three"]
    assert texts(bench, limit=2) == ["one", "two"]
    assert texts(bench, limit=2, is_newest=True) == ["two", "three"]


def test_lines_are_found_by_text_rank_and_generation(bench: Bench) -> None:
    launched(bench)
    bench.bulk.take("j1", 1, 2, written("100% done", "100 of 200"), NOW)
    bench.bulk.take("j1", 2, 2, [*written("starting", generation=0), *written("Done")], NOW)
    assert texts(bench, search="DONE") == ["100% done", "Done"]
    assert texts(bench, search="0%") == ["100% done"], "no pattern, but the text itself"
    assert texts(bench, rank=1) == ["starting", "Done"], "what it wrote before its first plan is its own, too"
    assert texts(bench, rank=0, number=1) == ["100% done", "100 of 200"]
    assert texts(bench, number=2) == []
    assert [row["rank"] for row in bench.queries.lines("j1", Wanted(), None, None)] == [0, 0, 1, 1]


def test_lines_of_a_generation_with_many_ranks(bench: Bench) -> None:
    before = bench.submit()
    job = replace(before.snapshot.job, phase=Phase.LAUNCHING, generation=1)
    bench.commit(before, job, generation(hosts=tuple(range(1, 1025))), (host(1024),))
    bench.bulk.take("j1", 1024, 1, written("last"), NOW)
    assert [row["rank"] for row in bench.queries.lines("j1", Wanted(), None, 1)] == [1023]


def test_checkpoints_are_listed_until_they_are_forgotten(bench: Bench) -> None:
    launched(bench)
    bench.bulk.take("j1", 1, 1, [Record("checkpoint", 1, 4, "", 2.0), Record("checkpoint", 1, 8, "", 3.0)], NOW)
    bench.bulk.take("j1", 2, 1, [Record("checkpoint", 1, 8, "", 3.0)], NOW)
    assert bench.bulk.checkpoints("j1") == [(2, 4), (3, 8)]
    bench.bulk.forget_checkpoint("j1", 2)
    assert bench.bulk.checkpoints("j1") == [(3, 8)]
    assert [row["step"] for row in bench.queries.checkpoints("j1")] == [4, 8]
    assert [row["step"] for row in bench.queries.checkpoints("j1", includes_deleted=False)] == [8]
    assert [row["is_deleted"] for row in bench.queries.checkpoints("j1")] == [True, False]


def test_nodes_are_shown_with_their_ranks(bench: Bench) -> None:
    launched(bench)
    bench.jobs.show_nodes([Node("a", "node-a", {"CPU": 2})], NOW)
    bench.jobs.show_ranks("j1", [RankRow(1, 0, 1, 0, 2, "a", 7, "training")])
    assert [(row["name"], row["ranks"]) for row in bench.queries.nodes()] == [("node-a", 1)]


def test_a_generations_secret_is_never_shown(bench: Bench) -> None:
    launched(bench)
    [row] = bench.queries.generations("j1")
    assert "secret" not in row
    assert bench.jobs.load("j1").snapshot.generation.secret not in repr(row)


def test_one_process_holds_the_lease(tmp_path: Path) -> None:
    first = FileLease(tmp_path / "lock")
    second = FileLease(tmp_path / "lock")
    assert first.is_held()
    assert not second.is_held()
    assert first.is_held(), "it keeps the lease"
    os.close(first._file)  # as when its process exits
    assert second.is_held()
    os.close(second._file)


def test_terms_only_grow(bench: Bench) -> None:
    assert new_term(bench.engine, "x", NOW) == bench.term + 1


def test_naive_times_are_refused(bench: Bench) -> None:
    with pytest.raises(sa.exc.StatementError, match="naive"):
        bench.wishes.submit("j1", spec(), NOW.replace(tzinfo=None))


def test_a_crash_within_a_transaction_leaves_nothing(bench: Bench) -> None:
    def half_write(engine: Engine) -> None:
        with writing(engine) as connection:
            connection.execute(sa.insert(t.bundles).values(digest="d", size=1, created=NOW))
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        half_write(bench.engine)
    with reading(bench.engine) as connection:
        assert connection.execute(sa.select(t.bundles)).all() == []


def test_failing_node_is_reported_until_it_is_uncordoned(bench: Bench) -> None:
    cordons = CordonStore(bench.engine)
    bench.jobs.show_nodes([Node("a", "node-a", {"CPU": 2}), Node("b", "node-b", {"CPU": 2})], NOW)
    for name in "xyz":
        before = bench.submit(name)
        lost = replace(host(1), fault="RANK_CRASH", lost_at=at(1))
        bench.commit(before, before.snapshot.job, live(), (lost, host(2, node="b")))
    assert list(group_crashes(cordons.list_witnesses(at(2)).values())) == ["a"]
    assert cordons.list_witnesses(at(4000)) == {}, "an hour later nobody remembers"
    cordons.close("a", "", at(3))
    cordons.open("a", at(4))
    assert group_crashes(cordons.list_witnesses(at(5)).values()) == {}


def test_rejected_layout_of_an_earlier_release_stays_rejected(bench):
    bench.submit()
    with writing(bench.engine) as connection:
        connection.execute(sa.update(t.jobs).values(desired_layout={"tensor": 2}, refused_layout={"tensor": 2}))
    before = bench.jobs.load("j1")
    after = bench.commit(before, replace(before.snapshot.job, step=1))
    assert not after.snapshot.job.has_layout_request
    assert bench.queries.job("j1")["desired_layout"] is None


def test_an_injected_fault_is_stored_in_its_released_columns(bench: Bench) -> None:
    launched(bench)
    drills = DrillStore(bench.engine)
    drills.begin("j1", ["controller"], 1, None, NOW)
    drill = drills.list_active()["j1"]
    strike = Strike(0, "controller", 1, 1, bench.term, NOW)
    drills.strike(drill, strike, NOW)
    drills.note(drill, 0, bench.term, skip_reason="no standby", taken_over_at=at(5))
    assert drills.list_active()["j1"].strikes == (replace(strike, skip_reason="no standby", taken_over_at=at(5)),)
    with reading(bench.engine) as connection:
        assert connection.execute(sa.select(t.strikes.c.said, t.strikes.c.noticed)).one() == ("no standby", at(5))


@pytest.mark.parametrize("schema", ["truth", "bulk"])
def test_the_migrations_are_named_after_their_versions(schema) -> None:
    """A process reads only the file names to decide whether it must migrate."""
    scripts = ScriptDirectory(MIGRATIONS, version_locations=[MIGRATIONS / schema])
    assert [script.revision for script in scripts.walk_revisions()] == list_versions(schema)[::-1]
