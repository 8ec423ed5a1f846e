"""A forked process that reads micro-batches in the order requested.

It never reports an error: it exits, and the rank reads that micro-batch itself. Each result travels as an anonymous
file, so the worker does not wait for the rank to receive it.
"""

import gc
import os
import pickle
import platform
import re
import select
import signal
import socket
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from workers.data.prefetch.confinement import Confinement, exit_worker, read_file_positions

Key = tuple[int, int]
"""A step, and the index of a micro-batch in it."""
Reader = Callable[[Key], Any]
POLL_SECONDS = 1.0
FUTEX = 98 if platform.machine() == "aarch64" else 202
"""The number of the system call behind a wait for a lock."""
FUTEX_PRIVATE_FLAG = 128
"""Marks a lock that no other process can release."""


class Worker:
    """The rank's handle of the process, which calls `read` for each request. All methods raise OSError if it fails.

    One read may take `patience` seconds.
    """

    def __init__(self, read: Reader, patience: float) -> None:
        self._pending: deque[Key] = deque()
        self._results: deque[Any] = deque()
        """Those of the first pending micro-batches."""
        self._patience = patience
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            positions = read_file_positions()
            self._pid = os.fork()
            if self._pid == 0:
                _serve(theirs, positions, read)
        self._poller = select.poll()
        self._poller.register(self._socket, select.POLLIN)
        self.stop = weakref.finalize(self, _stop, self._pid, self._socket, patience)

    def receive(self, key: Key, upcoming: Iterable[Key], on_wait: Callable[[], None]) -> Any:
        """Return a micro-batch, and queue the upcoming ones. A long wait calls `on_wait`."""
        if not self._pending or self._pending[0] != key:  # the step is repeated, or the rank has other micro-batches
            self.await_idle(on_wait)
            self._pending.clear()
            self._results.clear()
        for each in (key, *upcoming):
            if each not in self._pending:
                self._socket.send(pickle.dumps(each), socket.MSG_DONTWAIT)
                self._pending.append(each)
        self._pending.popleft()
        return self._results.popleft() if self._results else self._receive_next(on_wait)

    def await_idle(self, on_wait: Callable[[], None]) -> None:
        """Wait for all queued micro-batches. A dataset need not be safe to read in two processes at once."""
        while len(self._results) < len(self._pending):
            self._results.append(self._receive_next(on_wait))

    def _receive_next(self, on_wait: Callable[[], None]) -> Any:
        if not _await_read(self._pid, lambda seconds: bool(self._poller.poll(1000 * seconds)), self._patience, on_wait):
            raise TimeoutError("the worker has hung")
        _, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
        if not descriptors:
            raise ChildProcessError("the worker has exited")
        with os.fdopen(descriptors[0], "rb") as file:
            file.seek(0)
            return pickle.load(file)


def _stop(pid: int, channel: socket.socket, patience: float) -> bool:
    """End the worker after its current read, and return whether a signal has ended it instead."""
    with channel:
        channel.shutdown(socket.SHUT_RDWR)  # a process that the program has forked since then keeps the socket open
    status = 0
    with suppress(ChildProcessError):  # the program has reaped it
        _await_read(pid, partial(_await_exit, pid), patience, lambda: None)
        _, status = os.waitpid(pid, 0)
    return os.WIFSIGNALED(status)


def _await_exit(pid: int, seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        if time.monotonic() > deadline:
            return False
        time.sleep(0.002)
    return True


def _await_read(pid: int, await_end: Callable[[float], bool], patience: float, on_wait: Callable[[], None]) -> bool:
    """Wait for the current read, and return whether it has ended. Otherwise the worker has hung, and is killed.

    A slow read is not interrupted, because it may hold a lock that the rank shares, or be writing a file.
    """
    deadline = time.monotonic() + patience
    before: list[str] = []
    while not await_end(min(POLL_SECONDS, patience)):
        on_wait()
        waits = _list_endless_waits(pid)
        if time.monotonic() > deadline or (waits and waits == before):
            os.kill(pid, signal.SIGKILL)
            return False
        before = waits
    return True


def _list_endless_waits(pid: int) -> list[str]:
    """Return the context switch counts of a process if all its threads wait for its own locks, without a timeout.

    If the counts then stay the same, no thread is left to release a lock. That follows from a fork, which copies the
    locks of the rank's other threads, but not the threads.
    """
    counts = []
    try:
        for task in Path(f"/proc/{pid}/task").iterdir():
            number, _, operation, _, timeout, *_ = (task / "syscall").read_text().split()
            if int(number) != FUTEX or not int(operation, 16) & FUTEX_PRIVATE_FLAG or int(timeout, 16):
                return []
            counts += re.findall(r"ctxt_switches:\s+(\d+)", (task / "status").read_text(errors="replace"))
    except (OSError, ValueError):  # a thread runs or has ended, or the kernel does not report system calls
        return []
    return counts


def _serve(channel: socket.socket, positions: dict[int, int], read: Reader) -> NoReturn:
    try:
        gc.freeze()  # a collection would copy the rank's pages, and finalize its objects
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")
        confinement = Confinement(channel.fileno(), positions)
        while request := channel.recv(256):
            result = read(pickle.loads(request))
            confinement.end_read()
            with os.fdopen(os.memfd_create("micro-batch"), "wb") as file:
                pickle.dump(result, file, pickle.HIGHEST_PROTOCOL)
                file.flush()
                socket.send_fds(channel, [b"."], [file.fileno()])
    finally:
        exit_worker()
