"""Interception of a script's `init()`, which joins through MindSpore's scheduler or through a TCP store."""

import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta

import mindspore as ms
from mindspore.communication import GlobalComm, management
from mindspore.mint.distributed import TCPStore

ARRIVALS_KEY = "come"
"""The store key that counts arrived ranks."""
POLL_SECONDS = 0.002
WAKE_SECONDS = 0.02, 0.25
"""Delay and interval for waking a rank. MindSpore gives up after about 30 failed attempts."""
STORE_RELEASE = (2, 10)
NATIVE_INITS = ("init_cluster", "init_hccl")
"""The functions behind `init()`: one for MCCL and NCCL, and one for HCCL."""
_stores: list[TCPStore] = []
"""Kept alive for the lifetime of the process group."""


def intercept_init(join: Callable[[Callable[[], None]], None]) -> None:
    """Make `init()` call `join` with MindSpore's native initialization, for every backend."""
    for name in NATIVE_INITS:
        native = getattr(management, name)
        setattr(management, name, lambda native=native: join(native))


def restore_local_rank(local_rank: int) -> None:
    """Make `get_local_rank()` return the rank within the node. MindSpore would return the device number, always 0."""
    read_local_rank = management._get_local_rank_helper

    def get_local_rank(group: str) -> int:
        is_world = GlobalComm.INITED and group == GlobalComm.WORLD_COMM_GROUP
        return local_rank if is_world else int(read_local_rank(group=group))

    management._get_local_rank_helper = get_local_rank


def supports_store() -> bool:
    """Return whether this MindSpore release can use `join_through_store`, which relies on a private interface."""
    return tuple(map(int, re.findall(r"\d+", ms.__version__)[:2])) == STORE_RELEASE


def join_through_store(host: str, port: int, rank: int, ranks: int, timeout_seconds: int) -> None:
    """Form a CPU process group through a TCP store in rank 0, which is seconds faster than the scheduler."""
    store = TCPStore(host, port, ranks, rank == 0, timedelta(seconds=timeout_seconds))
    store.add(ARRIVALS_KEY, 1)
    while store.add(ARRIVALS_KEY, 0) < ranks:
        time.sleep(POLL_SECONDS)
    with _interrupting_sleeps():
        management._init_cluster_with_store(timeout_seconds * 1000, ranks, rank, store, "")
    _stores.append(store)


@contextmanager
def _interrupting_sleeps() -> Iterator[None]:
    """Interrupt sleeps in the main thread. MindSpore waits 3 s if a peer's address is not yet available."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGALRM, lambda number, frame: None)
    signal.siginterrupt(signal.SIGALRM, False)
    signal.setitimer(signal.ITIMER_REAL, *WAKE_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
