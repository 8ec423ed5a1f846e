"""The object storage part of `benchmarks.checkpoint`: save and restore throughput, and the bytes that each rank reads.

The baseline is obstore alone, in as many processes, with the same bytes and the same SeaweedFS server.
"""

import json
import multiprocessing
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from itertools import cycle
from pathlib import Path
from threading import Barrier

import numpy as np
import obstore

from benchmarks.report import Report, median
from tests.s3_server import FaultProxy, S3Server, run_seaweedfs
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoint import Save, Saver
from workers.common.storage.config import S3Config
from workers.common.storage.loading import load_newest
from workers.common.storage.s3 import CONCURRENT_RANGES, PART_BYTES, RANGE_BYTES
from workers.common.storage.s3_client import build_client

WRITERS = 2
READERS = 3
"""The number of ranks that save and restore, and of those that restore in another layout."""
LAYER = (3 << 20, 3 << 10, 1 << 20, 1 << 10, 4 << 20, 4 << 10, 4 << 20, 1 << 10)
"""The element counts of a transformer layer's weights and biases at width 1024."""
RESTORES = 3
WARMUP_BYTES = 256 << 20
MIN_THROUGHPUT_RATIO = 0.7
MAX_READ_RATIO = 1.1
State = dict[str, np.ndarray]


def build_state(rank: int, size: int) -> tuple[np.ndarray, State]:
    """Return a rank's `size` bytes of random values, and its tensors, which are views of them."""
    flat = np.random.default_rng(rank).random(size // 4, np.float32)
    state = {}
    begin = 0
    for count in cycle(LAYER):
        if begin >= len(flat):
            break
        state[f"rank{rank}.{len(state):04d}"] = flat[begin : begin + count]
        begin = begin + count
    return flat, state


def save_state(config: S3Config, job: str, rank: int, state: State) -> None:
    """Save as a rank does. A third of the tensors count as weights, which are checked for NaN."""
    saver = Saver(open_storage(config.url, config), lambda *_: None)
    weights = frozenset(list(state)[::3])
    saver.begin(Save(job, 1, 1, rank, WRITERS, {}, weights, share=(0, 1), stable=frozenset(state)), state)
    saver.wait()


def restore_state(config: S3Config, job: str, targets: State) -> None:
    """Restore and verify tensors in place, as a rank does."""
    if load_newest(open_storage(config.url, config), job, 2, lambda _: targets).step != 1:
        raise RuntimeError("the checkpoint was not published")


def read_raw(client: obstore.store.S3Store, key: str, size: int) -> None:
    """Download an object by concurrent range requests, and discard it."""

    def fetch(begin: int) -> int:
        return len(obstore.get_range(client, key, start=begin, length=min(RANGE_BYTES, size - begin)))

    with ThreadPoolExecutor(CONCURRENT_RANGES) as pool:
        sum(pool.map(fetch, range(0, size, RANGE_BYTES)))


def run_rank(config: S3Config, rank: int, size: int, barrier: Barrier) -> dict[str, list[float]]:
    """Return the seconds until all ranks have finished each operation. The checkpoint is kept."""
    (flat, state) = build_state(rank, size)
    samples = defaultdict(list)
    client = build_client(config, 300, 10)
    key = f"raw/{rank}"
    first = flat[::1009].copy()

    def measure(name: str, operation: Callable[[], object]) -> None:
        barrier.wait()
        began = time.perf_counter()
        operation()
        barrier.wait()
        samples[name].append(time.perf_counter() - began)

    # A new server is slower, which would count against whichever save comes first.
    obstore.put(client, key, flat.view(np.uint8)[:WARMUP_BYTES].data, chunk_size=PART_BYTES)
    measure("raw save", lambda: obstore.put(client, key, flat.view(np.uint8).data, chunk_size=PART_BYTES))
    measure("save", lambda: save_state(config, "bench", rank, state))
    for _ in range(RESTORES):
        measure("raw restore", lambda: read_raw(client, key, size))
        flat[:] = 0
        measure("restore", lambda: restore_state(config, "bench", state))
        if not np.array_equal(flat[::1009], first):
            raise RuntimeError("the restored state differs")
    return dict(samples)


def measure_read_ratio(server: S3Server) -> float:
    """Restore every READERS-th tensor in each rank, and return the highest ratio of bytes read to bytes held."""
    config = server.config()
    ratios = []
    manifest = json.loads(open_storage(config.url, config).read("jobs/bench/lineage/00000001.json") or b"")
    tensors = sorted(item for piece in manifest["pieces"] for item in piece["tensors"].items())
    for rank in range(READERS):
        targets = {name: np.empty(entry["shape"], entry["dtype"]) for name, entry in tensors[rank::READERS]}
        with FaultProxy(server) as proxy:
            restore_state(proxy.config(), "bench", targets)
        ratios.append(proxy.bytes_read / sum(array.nbytes for array in targets.values()))
    return max(ratios)


def add_s3_results(report: Report, megabytes: int) -> None:
    """Save and restore a state of this size, and report the goals."""
    size = (megabytes << 20) // WRITERS
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as folder, run_seaweedfs(Path(folder)) as server:
        with context.Manager() as manager, ProcessPoolExecutor(WRITERS, context) as pool:
            barrier = manager.Barrier(WRITERS, timeout=300)
            ranks = [pool.submit(run_rank, server.config(), rank, size, barrier) for rank in range(WRITERS)]
            samples, *_ = [rank.result() for rank in ranks]
        read_ratio = measure_read_ratio(server)
    rates = {name: megabytes / median(seconds) for name, seconds in samples.items()}
    report.figures[f"S3, {megabytes} MB"] = {"MB/s": rates, "seconds": samples, "read ratio": read_ratio}
    for name in ("save", "restore"):
        own = rates[name]
        raw = rates[f"raw {name}"]
        goal = f"{megabytes} MB on S3: {name} at {MIN_THROUGHPUT_RATIO} × the client's raw throughput or more"
        report.goal(goal, f"× {own / raw:.2f} ({own:.0f} of {raw:.0f} MB/s)", own >= MIN_THROUGHPUT_RATIO * raw)
    goal = f"{megabytes} MB on S3: each rank reads at most {MAX_READ_RATIO} × its own share"
    report.goal(goal, f"× {read_ratio:.3f}", read_ratio <= MAX_READ_RATIO)
