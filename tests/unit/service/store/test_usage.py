"""Usage accounting on both databases, compared with totals calculated by hand."""

from dataclasses import replace

import pytest
import sqlalchemy as sa

from service.control.lifecycle.draft import Decision
from service.control.state.job import Host, HostState, Phase
from service.store import tables as t
from service.store.engine import migrate, open_engine, writing
from service.store.job_state.jobs import JobStore
from service.store.lease import new_term
from service.store.resources.teams import TeamStore
from service.store.resources.usage import UsageStore
from tests.support.builders import NOW, at, generation, spec
from tests.support.databases import Databases


def add_job(engine, job, team="default", owner="user", phase="WAITING", **changes):
    """Insert a job's row."""
    body = spec(**changes).model_dump(mode="json")
    row = {"id": job, "name": body["name"], "spec": body, "team": team, "owner": owner, "phase": phase, "reason": ""}
    rest = {"created": NOW, "changed": NOW, "desired_run": "run", "metrics": {}, "probe": {}, "numeric_class": {}}
    with writing(engine) as connection:
        connection.execute(sa.insert(t.jobs).values(row | rest))


class Ledger:
    """Launches and releases hosts through the controller's store."""

    def __init__(self, engine):
        self.engine = engine
        self.usage = UsageStore(engine)
        self.jobs = JobStore(engine, new_term(engine, "test", NOW))

    def launch(self, job, number, seconds):
        before = self.jobs.load(job)
        old = before.snapshot
        host = Host(number, 1, "a", wanted_at=None if seconds is None else at(seconds))
        launching = replace(old.job, phase=Phase.LAUNCHING, generation=1)
        self.jobs.commit(before, Decision(launching, old.generation or generation(), (*old.hosts, host)), NOW)

    def release(self, job, number, seconds):
        before = self.jobs.load(job)
        old = before.snapshot
        hosts = tuple(replace(host, state=HostState.GONE) if host.number == number else host for host in old.hosts)
        self.jobs.commit(before, Decision(old.job, old.generation, hosts), at(seconds))

    def run(self, job, number, start, end):
        self.launch(job, number, start)
        self.release(job, number, end)


@pytest.fixture
def ledger(tmp_path, database):
    databases = Databases(tmp_path, database)
    add_job(databases.engine, "j1", "视觉", "ann", resources={"cpu": 4})
    yield Ledger(databases.engine)
    databases.close()


def test_intervals_are_clipped_and_live_hosts_count_up_to_now(ledger):
    add_job(ledger.engine, "j2", "nlp", "bo", resources={"cpu": 0, "npu": 0.5, "custom": {"ssd": 2}})
    ledger.run("j1", 1, 0, 100)
    ledger.run("j1", 2, 50, 300)
    ledger.launch("j1", 3, 200)
    ledger.run("j2", 1, 10, 90)

    def total(since, until, by="team", teams=None):
        return ledger.usage.sum_usage(by, at(since), at(until), at(400), teams)

    assert total(0, 9000) == {("视觉",): {"CPU": 4 * (100 + 250 + 200)}, ("nlp",): {"NPU": 40, "ssd": 160}}
    assert total(90, 250, "user") == {("视觉", "ann"): {"CPU": 4 * (10 + 160 + 50)}}
    assert total(20, 30, "job", ["nlp"]) == {("nlp", "bo", "j2", "job"): {"NPU": 5, "ssd": 20}}
    assert total(400, 500) == total(0, 500, teams=[]) == {}
    assert ledger.usage.load_allocated(at(400)) == {"视觉": {"CPU": 4}}


def test_past_usage_decays_with_the_half_life(ledger):
    def mean(seconds, half_life):
        return ledger.usage.load_past_usage(at(seconds), half_life)["视觉", "ann"]["CPU"]

    TeamStore(ledger.engine).configure(half_life=100)
    ledger.launch("j1", 1, 0)
    assert mean(100, 100) == pytest.approx(2)
    ledger.release("j1", 1, 100)
    assert (mean(100, 100), mean(200, 100)) == pytest.approx((2, 1))
    ledger.run("j1", 2, 100, 200)
    assert (mean(200, 100), mean(200, 50)) == pytest.approx((3, 3.75))
    TeamStore(ledger.engine).configure(half_life=200)
    with writing(ledger.engine) as connection:  # the configured half-life needs no records
        connection.execute(sa.delete(t.accounting.usage_records))
    assert mean(400, 200) == pytest.approx(1)


def test_a_backward_clock_jump_makes_no_usage_negative_and_lowers_no_counter(ledger):
    ledger.run("j1", 1, 0, 100)
    ledger.launch("j1", 2, 100)
    assert ledger.usage.load_counters(at(150)) == ledger.usage.load_counters(at(20)) == {("视觉", "ann", "CPU"): 600}
    assert 0 < ledger.usage.load_past_usage(at(-1e9), 604800)["视觉", "ann"]["CPU"] < 4
    ledger.release("j1", 2, 20)
    assert UsageStore(ledger.engine).load_counters(at(500)) == {("视觉", "ann", "CPU"): 400}


def test_a_host_without_a_launch_time_counts_from_its_generation_and_outlives_its_job(ledger):
    ledger.launch("j1", 1, None)
    expected = {("视觉", "ann", "j1", "job"): {"CPU": 240}}
    assert ledger.usage.sum_usage("job", NOW, at(99), at(60)) == expected
    ledger.release("j1", 1, 60)
    with writing(ledger.engine) as connection:
        for table in (t.hosts, t.generations, t.jobs):
            connection.execute(sa.delete(table))
    assert ledger.usage.sum_usage("job", NOW, at(99), at(99)) == expected


@pytest.mark.slow
def test_the_migration_backfills_gone_hosts_only(tmp_path, request, database):
    engine = open_engine(request.getfixturevalue("postgres").empty() if database else f"sqlite:///{tmp_path}/old.db")
    migrate(engine, "truth", "0022")
    add_job(engine, "j1", phase="RUNNING", resources={"cpu": 2, "memory": 1000})
    generations = [(1, [1, 2], 0, 100), (2, [1, 3], 100, 500), (3, [1, 3, 5], 200, 210), (4, [3], 500, None)]
    hosts = [
        (1, "GONE", None, None),
        (2, "GONE", at(10), at(90)),
        (3, "WANTED", at(95), None),
        (4, "GONE", at(150), None),
        (5, "GONE", at(180), None),
    ]
    with writing(engine) as connection:
        for number, members, start, end in generations:
            times = {"planned_at": at(start), "ended_at": end and at(end), "state": "ENDED" if end else "LIVE"}
            rest = {"why": "", "secret": "", "addresses": [], "seconds": {}}
            connection.execute(sa.insert(t.generations).values(job="j1", number=number, hosts=members, **times, **rest))
        for number, state, wanted_at, lost_at in hosts:
            row = {"number": number, "state": state, "wanted_at": wanted_at, "lost_at": lost_at}
            connection.execute(sa.insert(t.hosts).values(job="j1", generation=1, node="a", **row))
    migrate(engine, "truth")
    usage = UsageStore(engine)
    seconds = 500 + 80 + (600 - 95) + 0 + 30
    assert usage.sum_usage("team", NOW, at(600), at(600)) == {
        ("default",): {"CPU": 2 * seconds, "memory": 1e3 * seconds}
    }
    assert usage.load_counters(at(600))["default", "user", "CPU"] == 2 * seconds
    stored, recomputed = (usage.load_past_usage(at(600), each)["default", "user"] for each in (604800, 604800.001))
    assert stored == pytest.approx(recomputed)
    engine.dispose()
