"""Node health check before a rank starts: matmul, memory, disk, storage and peer connectivity.

It takes about 0.1 s and measures computation in CPU time, since the node may be shared. Only outright failures are
rejected here. The controller finds slow nodes by comparison (service/control/health/nodes.py).
"""

import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.common.wire.reports import Health

Array = np.ndarray[Any, Any]
MATRIX_ROWS = 128

COPIED_BYTES = 16 << 20
WRITTEN_BYTES = 1 << 20

CONNECT_TIMEOUT_SECONDS = 5.0
# Minimum duration and repetitions of each benchmark.
MIN_RUN_SECONDS = 0.05
MIN_RUNS = 8


def examine(folder: Path, storage: Storage, nonce: str, peer: str) -> Health:
    """Check this node. `nonce` is the value expected in storage, and `peer` is a rank's host:port or empty."""
    compute, memory, is_right = _benchmark_cpu()
    wrong = "" if is_right else Reason.of("computes_wrong")
    storage_error = ""
    began = time.perf_counter()
    _write_test_file(folder / "health")
    written = time.perf_counter()
    try:
        if nonce and not wrong and storage.read("nonce") != nonce.encode():
            wrong = Reason.of("storage_mismatch")
    except StorageError as error:  # the outage may affect all nodes
        storage_error = Reason.from_error(error)
    read = time.perf_counter()
    # The duration of a failed read says nothing about the node, and neither does that of retried requests.
    seconds = 0.0 if storage_error or storage.is_remote else read - written
    return Health(compute, memory, written - began, seconds, wrong, storage_error or _check_peer(peer))


def _benchmark_cpu() -> tuple[float, float, bool]:
    """Return the CPU seconds of a matmul and of a memory copy, and whether both results were correct."""
    left = (np.arange(MATRIX_ROWS * MATRIX_ROWS, dtype=np.int64) % 7).reshape(MATRIX_ROWS, MATRIX_ROWS)
    right = (np.arange(MATRIX_ROWS * MATRIX_ROWS, dtype=np.int64) % 11).reshape(MATRIX_ROWS, MATRIX_ROWS)
    weights = np.arange(MATRIX_ROWS, dtype=np.int64) % 13
    floats = left.astype(np.float32), right.astype(np.float32)
    # einsum does not use BLAS, whose number of threads depends on the job: nodes could not be compared.
    compute, product = _time_fastest_run(lambda: np.einsum("ij,jk->ik", *floats))
    source = np.ones(COPIED_BYTES, np.uint8)
    target = np.zeros(COPIED_BYTES, np.uint8)
    # The target is reused, so that only the first run pays for page faults.
    memory, copied = _time_fastest_run(lambda: np.add(source, 0, out=target))
    # Integers below 2^24 are exact in float32 in any summation order, so a mismatch indicates faulty hardware.
    is_right = int(weights @ product.astype(np.int64) @ weights) == int((weights @ left) @ (right @ weights))
    return compute, memory, is_right and bool(copied.all())


def _time_fastest_run(work: Callable[[], Array]) -> tuple[float, Array]:
    """Return the minimum CPU time, which excludes frequency ramp-up, and the last result."""
    least = float("inf")
    result = work()
    until = time.monotonic() + MIN_RUN_SECONDS
    runs_left = MIN_RUNS
    while runs_left > 0 or time.monotonic() < until:
        began = time.thread_time()
        result = work()
        least = min(least, time.thread_time() - began)
        runs_left -= 1
    return least, result


def _write_test_file(path: Path) -> None:
    with path.open("wb") as file:
        file.write(bytes(WRITTEN_BYTES))
        file.flush()
        os.fsync(file.fileno())
    path.unlink()


def _check_peer(peer: str) -> str:
    if not peer:
        return ""
    host, _, port = peer.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return Reason.of("peer_unreachable", address=peer, why=error)
    return ""
