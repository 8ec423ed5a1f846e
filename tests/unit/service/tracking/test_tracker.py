"""Metrics export delivers each point exactly once despite failures."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path

import pytest

from service.control.lifecycle.draft import Decision
from service.control.state.job import Phase
from service.store.job_state.jobs import JobStore
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from service.store.telemetry.bulk import BulkStore
from service.store.tracking import Point, Tracked, TrackStore
from service.tracking.tracker import RETRY_AFTER, Tracker
from tests.support.builders import NOW, spec
from tests.support.databases import Databases
from workers.common.wire.reports import Record


@dataclass
class Kept:
    """An in-memory metric writer, which fails every write if `broken`."""

    points: list[tuple[str, int]] = field(default_factory=list)
    is_over: bool = False
    broken: str = ""

    def add(self, points: Sequence[Point]) -> None:
        if self.broken:
            raise ConnectionError(self.broken)
        self.points += [(point.name, point.step) for point in points]

    def end(self, job: Tracked) -> None:
        self.is_over = True

    def close(self) -> None:
        self.is_over = True


class Bench(Databases):
    """A tracker over a job that reports."""

    def __init__(self, folder: Path, url: str | None) -> None:
        super().__init__(folder, url)
        RequestStore(self.engine).submit("j1", spec(track=["tensorboard"]), NOW)
        RequestStore(self.engine).submit("j2", spec(), NOW)
        term = new_term(self.engine, "test", NOW)
        self.jobs = JobStore(self.engine, term)
        self.bulk = BulkStore(self.engine, self.bulk_engine, term)
        self.begun: list[Kept] = []
        self.now = NOW
        self.broken = ""
        self.tracker = Tracker(TrackStore(self.engine, self.bulk_engine), self.begin, lambda: self.now)

    def begin(self, place: str, job: Tracked) -> Kept:
        assert (place, job.id) == ("tensorboard", "j1"), "only what was asked for"
        self.begun.append(Kept(broken=self.broken))
        return self.begun[-1]

    def report(self, *steps: int, name: str = "loss") -> None:
        self.bulk.keep("j1", [Record("metric", 1, step, name, 1.0) for step in steps], NOW)

    def finish(self) -> None:
        before = self.jobs.load("j1")
        self.jobs.commit(before, Decision(replace(before.snapshot.job, phase=Phase.CANCELLED), None, ()), NOW)


@pytest.fixture
def bench(tmp_path: Path, database: str | None) -> Iterator[Bench]:
    made = Bench(tmp_path, database)
    yield made
    made.close()


def test_points_are_exported_during_training(bench: Bench) -> None:
    bench.report(1, 2, 3)
    bench.tracker.run_once()
    assert bench.begun[0].points == [("loss", 1), ("loss", 2)], "the newest step may not be complete"
    bench.report(3, name="accuracy")
    bench.report(4)
    bench.tracker.run_once()
    assert bench.begun[0].points[2:] == [("accuracy", 3), ("loss", 3)]
    bench.finish()
    bench.tracker.run_once()
    assert bench.begun[0].points[4:] == [("loss", 4)]
    assert bench.begun[0].is_over
    bench.tracker.run_once()
    assert len(bench.begun) == 1, "it is done"


def test_late_points_are_exported(bench: Bench) -> None:
    """A checkpoint supplies a lost rank's points for steps that were already exported."""
    bench.report(1, 2, 5, 6)
    bench.tracker.run_once()
    bench.report(3, 4)
    bench.finish()
    bench.tracker.run_once()
    bench.tracker.run_once()
    assert bench.begun[-1].points == [("loss", step) for step in range(1, 7)]
    assert bench.begun[-1].is_over


def test_export_failure_is_reported_once_and_retried(bench: Bench) -> None:
    bench.broken = "no route"
    bench.report(1, 2)
    for _ in range(3):
        bench.tracker.run_once()
        bench.now += RETRY_AFTER + timedelta(seconds=1)
    events = Queries(bench.engine, bench.bulk_engine).events("j1", 0, 10)
    assert [event["kind"] for event in events] == ["SUBMITTED", "TRACKING"]
    assert "export to tensorboard failed and will be retried: no route" in events[1]["text"]
    bench.broken = ""
    bench.finish()
    bench.tracker.run_once()
    assert bench.begun[-1].points == [("loss", 1), ("loss", 2)]


def test_restarted_tracker_exports_everything_again(bench: Bench) -> None:
    bench.report(1, 2, 3)
    bench.tracker.run_once()
    bench.tracker.copies.clear()
    bench.tracker.run_once()
    assert [kept.points for kept in bench.begun] == [[("loss", 1), ("loss", 2)]] * 2
