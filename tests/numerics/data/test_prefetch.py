"""A prefetching loader must be indistinguishable from reading in the rank."""

import asyncio
import bz2
import fcntl
import gzip
import lzma
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from tests.numerics.data.test_samples import IMAGES, X, _as_in_a_rank, feed  # noqa: F401
from tests.numerics.training.test_regroup import crew
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.common.wire.protocol import MemoryBudget
from workers.compute.loading.prefetching import create_safeguards
from workers.data import seeding
from workers.data.dataset import as_indexable
from workers.data.order import _write_permutation
from workers.data.prefetch import confinement, loader, worker
from workers.data.prefetch.loader import is_input_bound
from workers.numerics.sampling import Sampling
from workers.program import Context, Program
from workers.rank_hooks import RankHooks
from workers.snapshot.streams import _RecordingOpen

pytestmark = pytest.mark.mindspore
RANK = os.getpid()


@pytest.fixture(autouse=True)
def _always_prefetch(monkeypatch):
    monkeypatch.setattr(seeding.GENERATOR_MONITOR, "aside", None)
    monkeypatch.setattr(loader, "WINDOW_STEPS", 1)
    monkeypatch.setattr(loader, "WINDOW_SECONDS", 1e-9)
    monkeypatch.setattr(loader, "MIN_SLOW_SECONDS", 60)  # a busy machine must not cause further comparisons
    monkeypatch.setattr(loader, "BACKOFF", 1000)
    monkeypatch.setattr(loader, "is_input_bound", lambda *_: True)
    monkeypatch.setattr(loader, "is_slower", lambda *_: False)


@pytest.fixture(autouse=True)
def _hide_files_of_other_tests(monkeypatch, tmp_path):
    for name in ("list_own_mappings", "list_own_writers"):
        list_all = getattr(confinement, name)
        monkeypatch.setattr(confinement, name, partial(list_within, tmp_path, list_all))


def list_within(folder, list_all):
    return [each for each in list_all() if each.path.is_relative_to(folder)]


def read_steps(dataset, transform, *, prefetch=True, model=lambda: None, memory=1 << 40, patience=30, warnings=None):
    """Yield what each micro-batch shows to the model, and whether the worker read it. Step 5 is regrouped."""
    context = Context(0, {}, Path(), hooks := RankHooks(10))

    seeding.GENERATOR_MONITOR.aside = hooks.aside

    def record(item, rng):
        context.metric("drawn", random.random(), 0.3)
        context.metric("in_worker", os.getpid() != RANK)
        return transform(item)

    source = feed(dataset, transform=record)
    sampling = Sampling(source.length, 3, 3, 1)
    safeguards = create_safeguards(Program(model, list, (), prefetch=prefetch), None, MemoryBudget(memory), patience)
    reader = loader.Loader(source, sampling, hooks, safeguards)
    reader.warnings = [] if warnings is None else warnings
    try:
        for step, micro_batches in [*((n, range(2)) for n in range(6)), *((n, range(1, 3)) for n in range(5, 10))]:
            reader.begin_step(micro_batches)
            for micro_batch in range(micro_batches.start, min(micro_batches.stop, sampling.occupied(step))):
                arrays = reader.fetch(step, micro_batch).arrays
                metrics = hooks.take_metrics()
                assert all(array.ctypes.data % 64 == 0 for array in arrays)
                seen = [array.tobytes() for array in arrays], metrics["drawn"], np.random.rand(), random.random()
                yield (*seen, model()), metrics["in_worker"][0] > 0
    finally:
        reader.stop()


def count_prefetched(dataset, transform=lambda item: item, **options):
    expected = [seen for seen, _ in read_steps(dataset, transform, prefetch=False, **options)]
    found = list(read_steps(dataset, transform, **options))
    assert [seen for seen, _ in found] == expected
    return sum(in_worker for _, in_worker in found)


def test_samples_metrics_and_rng_states_match_with_a_shared_file(tmp_path):
    (tmp_path / "rows").write_bytes(X.tobytes())
    with (tmp_path / "rows").open("rb", buffering=0) as file:

        def read_row(index):
            file.seek(12 * index)
            time.sleep(0.002)
            return np.frombuffer(file.read(12), np.float32) + np.random.rand()

        assert count_prefetched(np.arange(20), read_row) >= 8


def test_image_folder_with_random_transforms_is_prefetched(tmp_path):
    import mindspore.dataset as ds
    from PIL import Image

    (tmp_path / "cat").mkdir()
    for number, image in enumerate(IMAGES[:20]):
        Image.fromarray(image).save(tmp_path / "cat" / f"{number}.png")
    assert count_prefetched(ds.ImageFolderDataset(str(tmp_path), decode=True).map(ds.vision.RandomCrop(4))) >= 8


def test_rows_that_are_drawn_in_each_epoch_are_prefetched():
    import mindspore.dataset as ds

    weighted = ds.NumpySlicesDataset({"x": X}, sampler=ds.WeightedRandomSampler([1.0] * len(X)))
    assert count_prefetched(as_indexable(weighted.shuffle(4).take(18))) >= 8


def test_mindrecord_is_prefetched(tmp_path):
    import mindspore.dataset as ds

    ds.NumpySlicesDataset({"x": X}, shuffle=False).save(str(tmp_path / "rows"))
    assert count_prefetched(ds.MindDataset(str(tmp_path / "rows"))) >= 8


def test_error_is_raised_by_the_micro_batch_that_needs_the_sample():
    bad = Sampling(200, 3, 3, 1).ids(4, 1)[2]
    seen = []
    with pytest.raises(ZeroDivisionError):
        seen.extend(read_steps(np.arange(200), lambda index: 1 / int(index - bad)))
    assert len(seen) == 2 * 4 + 1


@pytest.mark.parametrize(
    ("fault", "patience", "is_interrupted"),
    [
        (lambda: os._exit(1), 3600, False),
        (lambda: 1.0, 3600, False),
        (lambda: time.sleep(600), 0.2, True),
        (lambda: threading.Event().wait(), 3600, True),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), 3600, True),
    ],
    ids=["exit", "wrong", "sleep", "deadlock", "kill"],
)
def test_rank_takes_over_from_a_dead_hung_or_wrong_worker(fault, patience, is_interrupted, monkeypatch):
    monkeypatch.setattr(worker, "POLL_SECONDS", 0.05)
    warnings = []
    options = {"patience": patience, "warnings": warnings}
    assert count_prefetched(X, lambda row: row if os.getpid() == RANK else row + fault(), **options) == 0
    assert [*map(kind_of, warnings)] == ["data_prefetch_interrupted"] * is_interrupted


def test_a_slow_read_is_awaited_and_suspends_the_ranks_timeout(monkeypatch):
    monkeypatch.setattr(worker, "POLL_SECONDS", 0.01)
    is_awaited = multiprocessing.Semaphore(0)

    def read(key):
        threading.Event().wait(0.05)  # a wait for a private lock, but with a timeout
        return [is_awaited.acquire() for _ in range(20)]  # waits without a timeout, but for another process

    reader = worker.Worker(read, 30)
    assert reader.receive((0, 0), (), is_awaited.release) == [True] * 20
    assert not reader.stop()


def test_a_finished_read_keeps_what_it_has_taken_from_a_semaphore():
    tokens = multiprocessing.Semaphore(2)
    reader = worker.Worker(lambda key: tokens.acquire(), 30)
    reader.receive((0, 0), (), lambda: None)
    reader.stop()
    assert tokens.get_value() == 1


RARE = Sampling(200, 3, 3, 1).ids(4, 0)[1]
"""A sample that the worker reads, and that the rank does not compare."""


def read_rarely(read):
    """Return whether the worker has read the micro-batch of the sample RARE, which it has read by calling `read`."""
    steps = list(read_steps(np.arange(200), lambda index: read(index) if index == RARE else index))
    expected = read_steps(np.arange(200), lambda index: index, prefetch=False)
    assert [seen for seen, _ in steps] == [seen for seen, _ in expected]
    assert any(in_worker for _, in_worker in steps[:8])
    return steps[8][1]


CHANGES = {
    "write": lambda folder: np.save(folder / "new", X),
    "append": lambda folder: (folder / "old").open("a").close(),
    "update": lambda folder: (folder / "old").open("r+b").close(),
    "wrapped open": lambda folder: _RecordingOpen(set())(folder / "new", "w").close(),
    "create": lambda folder: os.close(os.open(folder / "new", os.O_CREAT | os.O_EXCL)),
    "mkdir": lambda folder: (folder / "new").mkdir(),
    "rename": lambda folder: (folder / "old").rename(folder / "new"),
    "remove": lambda folder: (folder / "old").unlink(),
}


@pytest.mark.parametrize("name", CHANGES)
def test_only_the_rank_changes_files_and_it_gets_the_workers_locks(name, tmp_path):
    (tmp_path / "old").touch()
    lock = multiprocessing.Lock()
    writers = multiprocessing.RawValue("i")

    def read(index):
        assert lock.acquire(timeout=5)
        with suppress(BaseException):
            CHANGES[name](tmp_path)
        writers.value += 1
        lock.release()
        return index

    assert not read_rarely(read)
    assert writers.value == 1


def test_a_read_that_changes_no_file_is_prefetched(tmp_path):
    (tmp_path / "rows").write_bytes(b"1")

    def read(index):
        tmp_path.mkdir(exist_ok=True)
        np.memmap(tmp_path / "rows", mode="r")
        with open(os.devnull, "wb") as nowhere:
            subprocess.run(["true"], stdout=nowhere, check=True)
        return index

    assert read_rarely(read)


def test_muster_writes_its_own_caches_in_the_worker(tmp_path):
    def read(index):
        _write_permutation(1, 0, 10, tmp_path)
        return index

    assert read_rarely(read)


def test_a_child_of_the_worker_may_write(tmp_path):
    def read(index):
        child = multiprocessing.Process(target=lambda: (tmp_path / str(os.getppid())).write_text("1"))
        child.start()
        child.join()
        return index * int((tmp_path / str(os.getpid())).read_text())

    assert read_rarely(read)


def test_a_program_with_a_writable_mapping_is_not_prefetched(tmp_path):
    buffer = np.memmap(tmp_path / "buffer", mode="w+", shape=8)
    assert count_prefetched(X) == 0
    del buffer
    assert count_prefetched(X) >= 8


def write_rarely(file, text):
    """Write while reading the sample RARE, and return what the rank wrote. Its check of seeding may repeat a read."""
    writes = []
    assert not read_rarely(lambda index: writes.append(file.write(text)) or index)
    assert writes
    return text * len(writes)


@pytest.mark.parametrize("mode", ["w", "a+"])
def test_a_buffered_write_to_the_ranks_file_is_not_lost(mode, tmp_path):
    with (tmp_path / "seen").open(mode) as file:
        file.write("begun," * (mode == "w"))  # the worker cannot discard the buffer of a file that it has reopened
        written = write_rarely(file, "rare")
    assert (tmp_path / "seen").read_text() == "begun," * (mode == "w") + written


@pytest.mark.sample(2)
@pytest.mark.parametrize("codec", [gzip, bz2, lzma], ids=lambda codec: codec.__name__)
@pytest.mark.parametrize(("mode", "text"), [("wb", b"rare"), ("wt", "rare")])
def test_a_compressed_write_to_the_ranks_file_is_not_lost(codec, mode, text, tmp_path):
    with codec.open(tmp_path / "seen", mode) as file:
        written = write_rarely(file, text)
    with codec.open(tmp_path / "seen", mode.replace("w", "r")) as file:
        assert file.read() == written


def test_the_rank_repeats_a_read_whose_only_handler_is_rarely_called():
    def read(index):
        try:
            if os.getpid() != RANK:
                raise OSError("the fork broke the connection")
        except OSError:
            return index + 1
        return index

    assert not read_rarely(read)


def test_the_rank_repeats_a_read_that_has_caught_an_error():
    loop = asyncio.new_event_loop()

    def read(index):
        try:
            return loop.run_until_complete(asyncio.sleep(0.001, index)) if index == RARE else {}[index]
        except KeyError:  # control flow
            return index
        except OSError:
            return index + 1

    with closing(loop):
        steps = list(read_steps(np.arange(200), read))
        assert [seen for seen, _ in steps] == [seen for seen, _ in read_steps(np.arange(200), read, prefetch=False)]
    assert any(in_worker for _, in_worker in steps[:8])


@pytest.mark.parametrize("name", ["connection", "log", "lock file"])
def test_a_dataset_cannot_hide_its_use_of_the_ranks_descriptors(name, tmp_path):
    client, server = socket.socketpair()
    with client, server, (tmp_path / "log").open("wb", buffering=0) as file:
        uses = {
            "connection": lambda: client.send(b"?") and server.recv(1)[0],
            "log": lambda: file.write(b"?"),
            "lock file": lambda: fcntl.flock(file, fcntl.LOCK_SH),
        }

        def read(index):
            try:
                uses[name]()
            except Exception:  # noqa: BLE001
                return index + 1
            return index

        assert not read_rarely(read)


def test_a_sample_that_a_library_replaces_after_a_timeout_is_refused(monkeypatch):
    monkeypatch.setattr(loader, "MIN_SLOW_SECONDS", 0.1)
    monkeypatch.setattr(loader, "SLOW_READ_FACTOR", 0)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()

        def read(index):
            try:
                return pool.submit(np.copy, index).result(timeout=600 if os.getpid() == RANK else 0.2)
            except TimeoutError:
                return index + 1

        read.__code__ = read.__code__.replace(co_filename="/lib/site-packages/reader.py")
        with pytest.raises(ProgramError, match=pattern("data_prefetch_differs")):
            read_rarely(read)


def test_the_rank_and_its_worker_never_read_at_once():
    lock = multiprocessing.Lock()

    def read(row):
        is_alone = lock.acquire(block=False)
        time.sleep(0.002)
        if is_alone:
            lock.release()
        return row + (not is_alone)

    assert count_prefetched(X, read) >= 8


def test_a_later_fork_of_the_program_does_not_keep_the_worker_alive():
    reader = worker.Worker(str, 5)
    assert reader.receive((0, 0), (), lambda: None) == "(0, 0)"
    with multiprocessing.Pool(1):
        assert not reader.stop()


SLOW_PROGRAM = """
import os, threading, time
from pathlib import Path
import numpy as np
from mindspore import nn
from workers.common.wire.activity import Activity, read_page
from workers.data.prefetch import loader, worker

loader.WINDOW_STEPS, loader.WINDOW_SECONDS, loader.MAX_SLOWDOWN, worker.POLL_SECONDS = 2, 0.01, float("inf"), 0.05
loader.is_input_bound, loader.MIN_SLOW_SECONDS = lambda *_: True, 60

def build(ctx):
    folder, rank, activities = Path(ctx.params["folder"]), os.getpid(), set()
    os.register_at_fork(before=lambda: activities.add(read_page(Path("phase"))[0]))

    def read(item, rng):
        assert activities <= {Activity.FETCH}, "a fork handler that blocks must have a timeout"
        if os.getpid() != rank:
            if (folder / "hang").exists():
                threading.Event().wait()
            os.system(f"exec >> {folder}/{rank}; printf '('; sleep 0.3; printf ')'")
        return item

    data = np.ones((1000, 1), np.float32)
    return ctx.Program(nn.Dense(1, 1), lambda weights: nn.SGD(weights), (data, data), nn.MSELoss(), transform=read)
"""


def test_a_leaving_rank_lets_its_worker_finish_and_a_hung_worker_is_reported(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "program.py").write_text(SLOW_PROGRAM)
    changes = {"execution": "eager", "shards": 2, "shard_batch": 1, "params": {"folder": str(tmp_path)}}
    with crew(tmp_path / "run", 2, 0, code, **changes) as made:
        stays, leaves = made.run.ranks
        log = tmp_path / str(leaves.report.pid)
        eventually(log.exists, 60)
        made.go([0], leaving=[1])
        made.run.wait_all(("stopped",), made.generation, [1])
        assert log.read_text().endswith(")")
        (tmp_path / "hang").touch()
        eventually(lambda: any(has_code(record.name, "data_prefetch_interrupted") for record in stays.records), 60)
        made.until(made.committed() + 5)


def test_dataset_that_needs_the_rank_is_read_there():
    import mindspore as ms

    mixup = {}
    weight = ms.Parameter(ms.Tensor(X[0]))
    assert count_prefetched(X, lambda row: mixup.update(rate=random.random()) or row, model=lambda: dict(mixup)) == 0
    assert count_prefetched(X, lambda row: row + weight.asnumpy()) == 0
    client, server = socket.socketpair()
    with client, server:
        assert count_prefetched(X, lambda row: row + client.send(b"?") + len(server.recv(1))) == 0


def test_reading_resets_model_state_that_an_evaluation_changed():
    state = {"split": "train"}
    steps = read_steps(X, lambda row: state.update(split="train") or row, model=lambda: dict(state))
    assert any(in_worker for _, in_worker in steps)
    for seen, _ in steps:
        assert seen[-1] == {"split": "train"}
        state["split"] = "validation"


def test_stopped_worker_finishes_its_read():
    lock = multiprocessing.Lock()
    is_reading = multiprocessing.RawValue("b")

    def read(key):
        with lock:
            is_reading.value = key[0]
            time.sleep(0.1 * key[0])

    reader = worker.Worker(read, 30)
    reader.receive((0, 0), [(1, 0)], lambda: None)
    eventually(lambda: is_reading.value, 30)
    reader.stop()
    assert lock.acquire(block=False)


def test_late_difference_fails_the_job():
    state = {"offset": 0}
    steps = read_steps(X, lambda row: row + state["offset"])
    assert any(in_worker for _, in_worker in steps)
    state["offset"] = 1
    with pytest.raises(ProgramError, match=pattern("data_prefetch_differs")):
        list(steps)


def test_no_worker_without_memory_or_benefit(monkeypatch):
    assert count_prefetched(X, memory=1 << 20) == 0
    monkeypatch.setattr(loader, "is_slower", lambda *_: True)
    assert count_prefetched(X) <= 3, "its trial ends with the first step that the rank does not compare"
    times = [loader.ReadTime(0.1, 0.02), loader.ReadTime(1, 0.02), loader.ReadTime(0.004, 0.002)]
    assert [is_input_bound(each, 4, 1) for each in times] == [True, False, False]


@pytest.mark.parametrize(
    ("is_idle", "sleeps", "forks"), [(False, False, False), (True, False, True), (False, True, True)]
)
def test_reading_that_computes_needs_an_idle_core(monkeypatch, is_idle, sleeps, forks):
    clock = SimpleNamespace(wall=1.0, cpu=0.0)

    def read(item):
        clock.wall += 1
        clock.cpu += not sleeps
        return item

    monkeypatch.setattr(loader, "time", SimpleNamespace(perf_counter=lambda: clock.wall, thread_time=lambda: clock.cpu))
    monkeypatch.setattr(loader, "read_idle_seconds", lambda: clock.wall * is_idle)
    monkeypatch.setattr(loader, "is_input_bound", is_input_bound)
    assert any(in_worker for _, in_worker in read_steps(X, read)) == forks


def test_the_trial_of_a_worker_omits_the_steps_that_are_read_twice(monkeypatch):
    clock = SimpleNamespace(wall=1.0)
    trials = []

    def read(item):
        clock.wall += 1  # the worker advances its own copy
        return item

    monkeypatch.setattr(loader, "time", SimpleNamespace(perf_counter=lambda: clock.wall, thread_time=float))
    monkeypatch.setattr(loader, "is_slower", lambda trial, baseline: trials.append(trial.reading))
    for _ in read_steps(X, read):
        clock.wall += 0.5
    assert trials == [0]


def test_only_usable_cores_count_as_idle(monkeypatch):
    cores = [SimpleNamespace(idle=10**index, iowait=0) for index in range(3)]
    monkeypatch.setattr("psutil.cpu_times", lambda percpu: cores)
    for usable, seconds in (({0, 2}, 101), ({4, 5, 6}, 111)):
        monkeypatch.setattr(os, "sched_getaffinity", lambda _, usable=usable: usable)
        assert loader.read_idle_seconds() == seconds


def test_the_read_time_of_a_micro_batch_includes_the_workers():
    def read_slowly(item, rng):
        time.sleep(0.005)
        return item

    hooks = RankHooks(10)
    seeding.GENERATOR_MONITOR.aside = hooks.aside
    source = feed((X,), transform=read_slowly)
    safeguards = create_safeguards(Program(lambda: None, list, ()), None, MemoryBudget(1 << 40), 30)
    reader = loader.Loader(source, Sampling(source.length, 1, 2, 1), hooks, safeguards)
    try:
        for step in range(9):
            reader.begin_step(range(1))
            reader.fetch(step, 0)
            assert reader.read_seconds >= 0.005
            time.sleep(0.03)  # stands for the passes, during which the worker reads ahead
        assert reader._received > 4
    finally:
        reader.stop()
