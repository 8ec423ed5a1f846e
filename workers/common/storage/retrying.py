"""Retries of storage requests in hosts and ranks, which wait out an outage or a full disk instead of failing.

A request that fails or stalls is reported to the handler that the process has installed in `DELAYS`.
"""

import builtins
import importlib.util
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from workers.common.errors import DiskUnwritable, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kinds_in
from workers.common.storage.backends import is_remote, open_storage
from workers.common.storage.disks import probe_disk
from workers.common.storage.folder import FolderStorage
from workers.common.storage.gateway import GatewayStorage
from workers.common.storage.interface import Chunk, Storage, StoredObject

Result = TypeVar("Result")
RETRY_SECONDS = 2.0
"""Delay before retrying a failed request."""
STALL_SECONDS = 10
"""A request without progress for this long is reported."""
MAX_POLL_SECONDS = 1.0
INTERRUPT_SECONDS = 0.2
CLIENT = "obstore"
CLIENT_VARIABLE = "MUSTER_S3_CLIENT"
"""The path of the host's S3 client package, for ranks whose Python environment has none."""


@dataclass(slots=True, eq=False)
class PendingCall:
    """A storage call in progress, including its retries."""

    progressed_at: float = field(default_factory=time.monotonic)
    why: str = ""
    """Why it is delayed."""
    origin: str = ""
    """The bucket or folder, if the call concerns the job's data instead of its storage."""


def names_data(why: str) -> bool:
    """Return whether a status reports that the job waits for its data."""
    return Code.DATA_AWAITED in kinds_in(why)


def is_vague(why: str) -> bool:
    """Return whether a status names no error, and should give way to one that does."""
    return not why or Code.STORAGE_SLOW in kinds_in(why)


class DelayMonitor:
    """Calls `handler` with the reason and the request when a request is delayed, and with "" when it recovers."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all requests and handlers. A forked process has neither their threads nor the right to report."""
        self.handler: Callable[[str, object], None] = lambda why, request: None
        self.interrupt: Callable[[], None] = lambda: None
        """Polled while the main thread waits for delayed data. It may raise to end the wait."""
        self._requests: set[PendingCall] = set()
        self._lock = threading.Lock()
        self._watchdog: threading.Thread | None = None

    @contextmanager
    def watch(self, origin: str = "") -> Iterator[PendingCall]:
        """Monitor a request until the context exits."""
        request = PendingCall(origin=origin)
        with self._lock:
            self._requests.add(request)
            if self._watchdog is None:
                self._watchdog = threading.Thread(target=self._report_stalls, name="storage-watchdog", daemon=True)
                self._watchdog.start()
        try:
            yield request
        finally:
            with self._lock:
                self._requests.discard(request)
                if request.why:
                    self.handler("", request)

    def report(self, request: PendingCall, why: str) -> None:
        """Report the delay of a request, unless its cause is known already."""
        with self._lock:
            if request in self._requests and why != request.why and is_vague(request.why):
                request.why = why
                of_data = request.origin and Reason.of(Code.DATA_AWAITED, origin=request.origin, why=why)
                self.handler(of_data or why, request)

    @property
    def has_storage_error(self) -> bool:
        """Whether a request to the job's storage has failed and is being repeated."""
        with self._lock:
            return any(not request.origin and not is_vague(request.why) for request in self._requests)

    def wait_for(self, future: Future[Any]) -> None:
        """Wait for another thread's read of the job's data."""
        while not future.done() and wait([future], INTERRUPT_SECONDS).not_done:
            with self._lock:
                is_delayed = any(request.origin and request.why for request in self._requests)
            if is_delayed and threading.current_thread() is threading.main_thread():
                self.interrupt()

    def _report_stalls(self) -> None:
        while True:
            time.sleep(STALL_SECONDS / 10)
            with self._lock:
                stalled = [each for each in self._requests if time.monotonic() - each.progressed_at >= STALL_SECONDS]
            for request in stalled:
                self.report(request, Reason.of(Code.STORAGE_SLOW))


DELAYS = DelayMonitor()
os.register_at_fork(after_in_child=DELAYS.reset)


def repeat_call(call: Callable[[], Result], timeout: float, origin: str = "") -> Result:
    """Repeat a call while it raises StorageUnavailable, for at most `timeout` seconds, and report the delay."""
    deadline = time.monotonic() + timeout
    with DELAYS.watch(origin) as request:
        while True:
            try:
                return call()
            except StorageUnavailable as error:
                if time.monotonic() >= deadline:
                    raise
                DELAYS.report(request, Reason.from_error(error))
            time.sleep(RETRY_SECONDS)


def wait_for_disk(folder: Path) -> bool:
    """Wait until a folder's disk accepts writes, and report the delay. Return whether there was one."""

    def probe() -> None:
        if why := probe_disk(folder):
            raise DiskUnwritable(why)

    is_unwritable = bool(probe_disk(folder))
    if is_unwritable:
        repeat_call(probe, math.inf)
    return is_unwritable


class RetryingFolder(FolderStorage):
    """A FolderStorage that repeats each change while its disk is full or read-only, for at most `timeout` seconds."""

    def __init__(self, root: Path, timeout: float = math.inf) -> None:
        super().__init__(root)
        self._timeout = timeout

    def _retry(self, call: Callable[[], Result]) -> Result:
        try:
            return call()  # without a watchdog: a slow disk is the concern of hang detection
        except DiskUnwritable:
            return repeat_call(call, self._timeout)

    def put_stream(self, key: str, chunks: Iterable[Chunk]) -> bool:
        """See Storage.put_stream. Only the caller can retry if the chunks are consumed."""
        put = partial(super().put_stream, key, chunks)
        return self._retry(put) if isinstance(chunks, Sequence) else put()

    def copy(self, source: str, target: str) -> None:
        """Copy an object, and retry while the disk is unwritable."""
        self._retry(partial(super().copy, source, target))

    def delete(self, key: str) -> None:
        """Delete an object, and retry while the disk is unwritable."""
        self._retry(partial(super().delete, key))

    def delete_tree(self, prefix: str) -> None:
        """Delete everything below `prefix`, and retry while the disk is unwritable."""
        self._retry(partial(super().delete_tree, prefix))


class RetryingStorage:
    """A Storage that repeats each call while the store is unavailable, for at most `timeout` seconds."""

    def __init__(self, storage: Storage, timeout: float = math.inf, *, is_remote: bool = True) -> None:
        self._storage = storage
        self._timeout = timeout
        self.is_remote = is_remote

    def _retry(self, call: Callable[[], Result]) -> Result:
        return repeat_call(call, self._timeout)

    def put(self, key: str, data: bytes) -> bool:
        """See Storage.put."""
        return self._retry(lambda: self._storage.put(key, data))

    def put_stream(self, key: str, chunks: Iterable[Chunk]) -> bool:
        """See Storage.put_stream. Only the caller can retry if the chunks are consumed."""
        if isinstance(chunks, Sequence) and not self.is_remote:
            return self._retry(lambda: self._storage.put_stream(key, chunks))
        with DELAYS.watch() as request:
            return self._storage.put_stream(key, _track_progress(request, chunks))

    def replace(self, key: str, chunks: Iterable[Chunk]) -> None:
        """See Storage.replace. Only the caller can retry."""
        with DELAYS.watch() as request:
            self._storage.replace(key, _track_progress(request, chunks))

    def upload(self, key: str, chunks: Iterable[Chunk], size: int, *, overwrite: bool) -> bool:
        """See Storage.upload. Only the caller can retry."""
        with DELAYS.watch() as request:
            return self._storage.upload(key, _track_progress(request, chunks), size, overwrite=overwrite)

    def copy(self, source: str, target: str) -> None:
        """See Storage.copy."""
        self._retry(lambda: self._storage.copy(source, target))

    def read(self, key: str) -> bytes | None:
        """See Storage.read."""
        return self._retry(lambda: self._storage.read(key))

    def read_prefix(self, key: str, size: int) -> bytes | None:
        """See Storage.read_prefix."""
        return self._retry(lambda: self._storage.read_prefix(key, size))

    def read_into(self, key: str, offset: int, buffer: memoryview) -> None:
        """See Storage.read_into."""
        self._retry(lambda: self._storage.read_into(key, offset, buffer))

    def read_stream(self, key: str, offset: int, size: int) -> Iterator[Chunk]:
        """See Storage.read_stream. A retry resumes after the last chunk."""
        end = offset + size
        stream = self._storage.read_stream(key, offset, size)

        def read_next() -> Chunk | None:
            nonlocal stream
            try:
                return next(stream, None)
            except StorageUnavailable:
                stream = self._storage.read_stream(key, offset, end - offset)
                raise

        while (chunk := self._retry(read_next)) is not None:
            offset += len(chunk)
            yield chunk

    def size(self, key: str) -> int | None:
        """See Storage.size."""
        return self._retry(lambda: self._storage.size(key))

    def digest(self, key: str) -> tuple[int, str] | None:
        """See Storage.digest."""
        return self._retry(lambda: self._storage.digest(key))

    def list(self, prefix: str) -> builtins.list[str]:
        """See Storage.list."""
        return self._retry(lambda: self._storage.list(prefix))

    def delete(self, key: str) -> None:
        """See Storage.delete."""
        self._retry(lambda: self._storage.delete(key))

    def scan(self, prefix: str) -> Iterator[StoredObject]:
        """Read the whole listing before returning it, so that a retry yields no object twice."""
        return iter(self._retry(lambda: [*self._storage.scan(prefix)]))

    def delete_tree(self, prefix: str) -> None:
        """See Storage.delete_tree."""
        self._retry(lambda: self._storage.delete_tree(prefix))

    def remove_staging(self, prefix: str) -> None:
        """See Storage.remove_staging."""
        self._retry(lambda: self._storage.remove_staging(prefix))


def _track_progress(request: PendingCall, chunks: Iterable[Chunk]) -> Iterator[Chunk]:
    for chunk in chunks:
        request.progressed_at = time.monotonic()
        yield chunk


def open_job_storage(root: str, timeout: float = math.inf) -> Storage:
    """Open a job's storage in a host or rank. Calls wait out an outage or a full disk for `timeout` seconds."""
    if is_remote(root):
        import_client()
        return RetryingStorage(open_storage(root), timeout)
    storage = open_storage(root)
    if isinstance(storage, GatewayStorage):
        return RetryingStorage(storage, timeout, is_remote=False)
    return RetryingFolder(Path(root), timeout) if isinstance(storage, FolderStorage) else storage


def locate_client() -> dict[str, str]:
    """Return the variable with which a rank finds this process's S3 client."""
    spec = importlib.util.find_spec(CLIENT)
    return {CLIENT_VARIABLE: spec.origin} if spec is not None and spec.origin else {}


def import_client() -> None:
    """Import the host's client if this Python has none. It has no dependencies, and uses Python's stable ABI."""
    origin = os.environ.get(CLIENT_VARIABLE)
    if importlib.util.find_spec(CLIENT) is not None or not origin:
        return
    spec = importlib.util.spec_from_file_location(CLIENT, origin)
    if spec is not None and spec.loader is not None:  # otherwise `open_storage` reports the missing client
        module = importlib.util.module_from_spec(spec)
        sys.modules[CLIENT] = module
        spec.loader.exec_module(module)


def poll_intervals(storage: Storage, seconds: float) -> Iterator[float]:
    """Yield the delays between polls. They grow on an object store, where every request is billed."""
    while True:
        yield seconds
        if storage.is_remote:
            seconds = min(1.5 * seconds, MAX_POLL_SECONDS)
