"""The reconciler with an object store, whose requests run in the background and finish late."""

import threading
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from random import Random
from unittest.mock import patch

import pytest

from service.controller import stores
from service.controller.storage_tasks import InlineExecutor, StoragePending, StorageTasks
from service.store.job_state.requests import RequestStore
from tests.control_plane import run as run_module
from tests.control_plane import simulation
from tests.control_plane.run import Run
from tests.support.builders import spec
from tests.support.databases import put_files
from tests.support.eventually import eventually
from tests.support.servers.s3_server import FaultProxy, run_moto
from workers.common.errors import StorageUnavailable
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.deferred import defer_copies
from workers.common.storage.checkpoints.lineage import Checkpoint, publish, read_lineage


class LateExecutor(Executor):
    """Runs tasks when the test says so."""

    def __init__(self):
        self.waiting = []
        self.is_running = False

    def submit(self, task, /, *arguments):
        self.waiting.append((future := Future(), lambda: task(*arguments)))
        return future

    def run(self, choose=lambda: True):
        for entry in [entry for entry in self.waiting if choose()]:
            self.waiting.remove(entry)
            future, task = entry
            self.is_running = True
            done = InlineExecutor().submit(task)
            self.is_running = False
            future.set_exception(done.exception()) if done.exception() else future.set_result(done.result())


class GuardedStorage:
    """A storage that counts as remote, and records each call that the loop itself makes."""

    is_remote = True

    def __init__(self, storage, is_in_loop):
        self._storage = storage
        self._is_in_loop = is_in_loop
        self.blocking = []
        self.failing = set()

    def __getattr__(self, name):
        if self._is_in_loop():
            self.blocking.append(name)
        if name in self.failing:
            raise StorageUnavailable(name)
        return getattr(self._storage, name)


@dataclass
class RemoteRun(Run):
    """A run whose controller's storage tasks finish in random later iterations, or never if it crashes."""

    executor: LateExecutor = field(default_factory=LateExecutor)
    guarded: GuardedStorage | None = None

    def begin(self):
        executor = LateExecutor()
        self.executor = executor
        self.guarded = GuardedStorage(self.world.storage, lambda: not executor.is_running)
        with (
            patch.object(stores, "DaemonExecutor", lambda: executor),
            patch.multiple(run_module, FolderStorage=lambda _: self.guarded, InlineExecutor=lambda: executor),
        ):
            return super().begin()

    def turn(self):
        if self.controller is not None:
            is_idle = all(self.phases.get(job) in simulation.TERMINAL for job in self.jobs)
            self.executor.run(lambda: is_idle or self.random.random() < 0.7)
        super().turn()
        assert self.guarded is None or not self.guarded.blocking


def test_an_outcome_is_returned_once_and_only_for_its_own_version():
    executor = LateExecutor()
    reads = iter(("outdated", "current"))
    tasks = StorageTasks(executor)
    for version in (1, 2, 2):
        with pytest.raises(StoragePending):
            tasks.poll("job", "read", version, lambda: next(reads))
    assert (len(executor.waiting), tasks.take_finished()) == (1, set())
    executor.run()
    with pytest.raises(StoragePending):
        tasks.poll("job", "read", 2, lambda: next(reads))
    executor.run()
    assert (tasks.take_finished(), tasks.poll("job", "read", 2, list)) == ({"job"}, "current")
    with pytest.raises(StoragePending):
        tasks.poll("job", "read", 2, list)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 60), marks=pytest.mark.endurance)])
def test_random_schedules_keep_their_invariants(seeds, tmp_path, monkeypatch):
    monkeypatch.setattr(simulation, "Run", RemoteRun)
    for seed in seeds:
        (folder := tmp_path / str(seed)).mkdir()
        put_files(folder)
        simulation.run_schedule(folder, seed)


def submit(run, **changes):
    run.jobs.append("job")
    RequestStore(run.engine).submit("job", spec(ranks={"initial": 3, "min": 1, "max": 3}, **changes), run.now)


def close(run):
    run.controller.close()
    run.engine.dispose()


@pytest.mark.slow
@pytest.mark.endurance
def test_a_checkpoint_whose_deletion_met_an_outage_is_deleted_afterward(tmp_path):
    put_files(tmp_path)
    run = RemoteRun(tmp_path, Random(0))
    submit(run, steps=30, checkpoint={"every_steps": 2, "keep": 1})

    def count_checkpoints():
        return sum(isinstance(entry, Checkpoint) for entry in read_lineage(run.world.storage, "job"))

    run.advance()
    run.guarded.failing = {"delete"}
    eventually(lambda: run.advance() or count_checkpoints() >= 7)
    run.guarded.failing = set()
    run.settle()
    assert count_checkpoints() == 1
    close(run)


@pytest.mark.slow
def test_a_branch_stays_queued_until_its_checkpoint_is_copied(tmp_path):
    put_files(tmp_path)
    run = RemoteRun(tmp_path, Random(0))
    storage = run.world.storage
    storage.put("jobs/parent/shard", b"state")
    defer_copies(storage, "parent", "job", {"jobs/job/shard": "jobs/parent/shard"}, 5)
    pieces = [{"key": "jobs/job/shard", "size": 5}]
    publish(storage, "job", {"kind": "checkpoint", "step": 4, "generation": 0, "head": {}, "pieces": pieces})
    run.advance()
    run.guarded.failing = {"copy"}
    submit(run, start_from={"job": "parent"})
    run.advance(10)
    assert (run.phases["job"], run.count_launches()) == ("WAITING", 0)
    run.guarded.failing = set()
    eventually(lambda: run.advance() or run.count_launches())
    assert storage.read("jobs/job/shard") == b"state"
    close(run)


@pytest.mark.slow
def test_a_job_regroups_while_the_store_is_stalled(tmp_path):
    put_files(tmp_path)
    run = Run(tmp_path, Random(0))
    loop = threading.current_thread()
    with run_moto() as server, FaultProxy(server) as proxy:
        run.world.storage = open_storage(server.config().url, server.config())
        guarded = GuardedStorage(
            open_storage(proxy.config().url, proxy.config()), lambda: threading.current_thread() is loop
        )
        with patch.multiple(run_module, FolderStorage=lambda _: guarded, InlineExecutor=stores.DaemonExecutor):
            run.controller = run.begin()
        submit(run, steps=25, checkpoint={"every_steps": 20})
        eventually(lambda: run.advance() or run.trains("job"))
        proxy.fault = "stalled"
        proxy.requests = []
        before = run.count_launches()
        run.world.kill_rank(min(run.world.hosts))
        eventually(lambda: run.advance() or (run.count_launches() > before and run.trains("job") and proxy.requests))
        run.advance(30)
        assert run.phases["job"] != "SUCCEEDED", "only the end record proves that the job has finished"
        proxy.fault = None
        eventually(lambda: run.advance() or run.phases["job"] == "SUCCEEDED")
        run.check_in_place("job")
    assert guarded.blocking == []
    close(run)
