"""The reconciler on a full disk, with the fake cluster. Each outage outlasts every timeout."""

from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from random import Random

import pytest

from service.control.sweep import HalvingSchedule
from service.errors import StoreUnwritable
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.job_state.sweeps import NewRun, SweepStore
from service.store.reserve import fill_reserve
from tests.control_plane.run import Run
from tests.support.builders import spec
from tests.support.databases import put_files
from tests.support.disks import fill, full, needs_mounts, read_only, small_disk
from workers.common.errors import DiskUnwritable
from workers.common.messages.reason import Reason, kinds_in
from workers.common.wire.reports import Failure, Record

pytestmark = [needs_mounts, pytest.mark.slow]
NO_RETRIES = dict.fromkeys(("USER", "RANK_CRASH", "HANG", "STARTUP"), 0)
FULL = Reason.of("disk_full", folder="/scratch")


@dataclass
class DiskRun(Run):
    refusals: int = 0

    def turn(self):
        try:
            super().turn()
        except StoreUnwritable:
            self.refusals += 1

    def submit(self, job="job", **changes):
        self.jobs.append(job)
        fields = {"budgets": NO_RETRIES, "ranks": {"initial": 2, "min": 1, "max": 2}} | changes
        RequestStore(self.engine).submit(job, spec(**fields), self.now)

    def advance_to(self, phase, job="job"):
        for _ in range(100):
            self.advance()
            if self.phases.get(job) == phase:
                return
        raise AssertionError(f"{job} is {self.phases[job]}")

    def list_outcomes(self):
        return [row["outcome"] for row in Queries(self.engine, self.engine).generations("job")]

    def list_events(self, kind):
        events = Queries(self.engine, self.engine).events("job", 0, 10_000)
        return [Reason(event["text"], event["text_parts"]) for event in events if event["kind"] == kind]


@pytest.fixture
def run():
    with small_disk(64) as disk:
        put_files(disk)
        fill_reserve(disk)
        made = DiskRun(disk, Random(0))
        yield made
        made.controller.close()
        made.engine.dispose()


def exhaust_logs(run):
    """Fill the disk, and the space that SQLite would reuse in its logs."""
    for engine in (run.controller.engine, run.controller.bulk):
        with engine.connect() as connection:
            connection.connection.driver_connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return full(run.folder)


@pytest.mark.sample(2)
@pytest.mark.parametrize("turns", [1, 3, 6, 10, 15])
def test_a_job_loses_nothing_whenever_the_disk_fills(run, turns):
    run.submit(checkpoint={"every_steps": 100})
    run.advance(turns)
    with exhaust_logs(run):
        for _ in range(3):
            with suppress(DiskUnwritable):  # unlike a real rank, a fake one does not wait by itself
                run.world.advance()
            run.now += timedelta(hours=1)
            run.turn()
    assert run.refusals == 3
    run.settle()
    assert (run.phases, run.list_outcomes()) == ({"job": "SUCCEEDED"}, ["FINISHED"])


def test_a_launch_waits_for_a_read_only_storage(run):
    run.submit()
    (run.folder / "storage").mkdir()
    with read_only(run.folder / "storage"):
        run.advance(20, 60)
    assert [kinds_in(text) for text in run.list_events("TROUBLE")] == [{"disk_awaited", "disk_read_only"}]
    run.advance_to("SUCCEEDED")
    assert run.list_outcomes() == ["FINISHED"]


def test_a_launch_waits_for_the_only_node_while_its_scratch_folder_is_full(run):
    del run.world.nodes["b"]
    run.submit()
    run.advance_to("LAUNCHING")
    host = next(iter(run.world.hosts.values()))
    host.update_report(state="waiting", trouble=Reason.of("disk_awaited", why=FULL))
    run.advance(20, 60)
    assert FULL in Queries(run.engine, run.engine).job("job")["reason"]
    host.update_report(state="starting", trouble="")
    run.advance_to("SUCCEEDED")
    assert run.list_outcomes() == ["FINISHED"]


def test_failures_on_a_full_disk_cost_no_retry_and_no_node(run):
    run.submit(ranks={"initial": 1, "min": 1, "max": 1}, steps=40, backoff={"DISK": {"initial": 1, "most": 1}})
    failure = Failure("storage", Reason.of("failed_on_disk", cause=FULL, why="OSError"), "", 1)
    for _ in range(7):
        run.advance_to("RUNNING")
        [host] = [each for each in run.world.hosts.values() if each.is_well]
        host.update_report(state="failed", failure=failure)
        run.advance_to("DRAINING")
    run.advance_to("SUCCEEDED")
    assert run.list_outcomes() == ["DISK"] * 7 + ["FINISHED"]
    assert not any(node["closed"] for node in Queries(run.engine, run.engine).nodes())


def test_a_cancelled_job_ends_on_a_full_disk(run):
    for job in ("job", "large"):
        run.submit(job, steps=1000, checkpoint={"every_steps": 1000})
    run.advance_to("RUNNING", "large")
    with exhaust_logs(run):
        RequestStore(run.engine).cancel("large", run.now)
        for _ in range(8):
            fill(run.folder)
            run.advance()
        run.check()
        assert (run.refusals, run.phases["large"]) == (8, "CANCELLED")
    run.advance()
    assert run.phases["job"] == "RUNNING"


def test_a_cancelled_sweep_ends_and_is_deleted_on_a_full_disk(run):
    store = SweepStore(run.engine, run.engine)
    options = asdict(HalvingSchedule(rungs=1, factor=2, mode="min", parallel=1)) | {"metric": "loss"}
    row = {"id": "s", "name": "search", "owner": "user", "team": "default", "created": run.now, "options": options}
    store.create(row, [NewRun("job", 0, 0, {}, spec(steps=1000, checkpoint={"every_steps": 1000}))])
    run.advance_to("RUNNING")
    with exhaust_logs(run):
        store.request("s", "cancel")
        for _ in range(8):
            fill(run.folder)
            run.advance()
        assert store.get("s")["outcome"] == "CANCELLED"
        fill(run.folder)
        store.delete("s")


def test_the_event_of_an_acknowledged_record_is_stored_later(run, monkeypatch):
    def refuse(*_):
        raise StoreUnwritable(FULL)

    run.submit(steps=100)
    run.advance_to("RUNNING")
    next(iter(run.world.hosts.values())).outbox.add((Record("conformance", 1, 1, "passed", 0.0),))
    with monkeypatch.context() as patch:
        patch.setattr("service.store.job_state.jobs.JobStore.add_events", refuse)
        run.advance(3)
    run.advance(2)
    assert (run.refusals > 0, run.list_events("CONFORMANCE")) == (True, ["passed"])
