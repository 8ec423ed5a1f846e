"""The time for which a checkpoint of 500 MB blocks training, beside MindSpore's asynchronous save.

Muster writes during the next step, and waits for the write before that step's optimizer update. MindSpore copies the
whole state instead. A step is a loop of matrix products on one thread, as in a rank.
"""

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import mindspore as ms
import numpy as np
from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]

from benchmarks.repeats import alternate
from benchmarks.scoreboard.model import Request, Result
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.loading import load_newest
from workers.numerics.state import Array

TENSORS = 125
SHAPE = (1024, 1024)
SHORT_STEP_SECONDS = 0.02
LONG_STEP_SECONDS = 1.0
ROUNDS = 3
JOB = "bench"


def measure(request: Request) -> Iterator[Result]:
    """Save the same state with both libraries in turns."""
    ms.set_device("CPU")
    threadpool_limits(1)
    parameters = [ms.Parameter(np.full(SHAPE, index, np.float32), name=f"w{index}") for index in range(TENSORS)]
    state = {parameter.name: parameter.asnumpy() for parameter in parameters}
    damaged = set[str]()

    def save(step_seconds: float = SHORT_STEP_SECONDS) -> float:
        with TemporaryDirectory(dir=request.scratch) as folder:
            blocked = time_muster(state, folder, step_seconds)
            damaged.update(list_damaged_tensors(state, folder))
        return blocked

    runs = alternate({"Muster": save, "MindSpore": lambda: time_mindspore(parameters, request.scratch)}, ROUNDS)
    details = {f"blocked with steps of {LONG_STEP_SECONDS:g} s, ms": save(LONG_STEP_SECONDS)}
    wrong = f"{len(damaged)} tensors differ after a restore" if damaged else ""
    yield Result("checkpoint", runs["Muster"], {"MindSpore": runs["MindSpore"]}, wrong, details)


def compute_step(seconds: float) -> float:
    """Multiply matrices for at least this long, and return the seconds that it took."""
    start = time.perf_counter()
    matrix = np.ones((256, 256), np.float32)
    while (elapsed := time.perf_counter() - start) < seconds:
        matrix @ matrix
    return elapsed


def time_muster(state: dict[str, Array], folder: str, step_seconds: float) -> float:
    """Save as a rank does, and return the blocked milliseconds. A third of the tensors are weights, as with Adam."""
    save = Save(JOB, 1, 1, 0, 1, {}, weights=frozenset(list(state)[::3]), stable=frozenset(state))
    saver = Saver(open_storage(folder), lambda *_: None)
    start = time.perf_counter()
    saver.begin(save, state)
    computing = compute_step(step_seconds)
    saver.fence()
    blocked = time.perf_counter() - start - computing
    saver.wait()
    return 1000 * blocked


def list_damaged_tensors(state: dict[str, Array], folder: str) -> list[str]:
    """Restore the folder's checkpoint, and return the names of the tensors that differ from the state."""
    restored = {name: np.full_like(array, np.nan) for name, array in state.items()}
    load_newest(open_storage(folder), JOB, 2, lambda _: restored)
    return [name for name, array in state.items() if not np.array_equal(array, restored[name])]


def time_mindspore(parameters: list[ms.Parameter], scratch: Path) -> float:
    """Return the milliseconds until the asynchronous `save_checkpoint` returns."""
    items = [{"name": parameter.name, "data": parameter} for parameter in parameters]
    with TemporaryDirectory(dir=scratch) as folder:
        threads = set(threading.enumerate())
        start = time.perf_counter()
        ms.save_checkpoint(items, f"{folder}/state.ckpt", async_save=True)
        blocked = time.perf_counter() - start
        for writer in set(threading.enumerate()) - threads:
            writer.join()
    return 1000 * blocked
