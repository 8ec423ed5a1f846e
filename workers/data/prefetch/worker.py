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
import stat
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from workers.data.prefetch.created_files import CreatedFiles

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
        self.pending: deque[Key] = deque()
        self._patience = patience
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            positions = _read_file_positions()
            created = CreatedFiles()
            self._pid = os.fork()
            if self._pid == 0:
                _serve(theirs, positions, created, read)
        self._results = select.poll()
        self._results.register(self._socket, select.POLLIN)
        self.stop = weakref.finalize(self, _stop, self._pid, self._socket, created, patience)

    def request(self, key: Key) -> None:
        """Queue a micro-batch, unless it is pending."""
        if key not in self.pending:
            self._socket.send(pickle.dumps(key), socket.MSG_DONTWAIT)
            self.pending.append(key)

    def receive(self, key: Key, on_wait: Callable[[], None]) -> Any:
        """Return a pending micro-batch, and discard those requested before it. A long wait calls `on_wait`."""
        while True:
            if not _await_read(self._pid, self._await_result, self._patience, on_wait):
                raise TimeoutError("the worker has hung")
            _, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
            if not descriptors:
                raise ChildProcessError("the worker has exited")
            with os.fdopen(descriptors[0], "rb") as file:
                if self.pending.popleft() == key:
                    file.seek(0)
                    return pickle.load(file)

    def _await_result(self, seconds: float) -> bool:
        return bool(self._results.poll(1000 * seconds))


def _stop(pid: int, channel: socket.socket, created: CreatedFiles, patience: float) -> bool:
    """End the worker after its current read, and return whether a signal has ended it instead."""
    channel.close()
    status = 0
    with suppress(ChildProcessError):  # the program has reaped it
        _await_read(pid, partial(_await_exit, pid), patience, lambda: None)
        _, status = os.waitpid(pid, 0)
    created.remove()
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


def _serve(channel: socket.socket, positions: dict[int, int], created: CreatedFiles, read: Reader) -> NoReturn:
    try:
        gc.freeze()  # a collection would copy the rank's pages, and finalize its objects
        _isolate_descriptors({channel.fileno(), created.descriptor}, positions)
        _forbid_tensors()
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")
        created.watch()
        while request := channel.recv(256):
            result = read(pickle.loads(request))
            created.keep()
            with os.fdopen(os.memfd_create("micro-batch"), "wb") as file:
                pickle.dump(result, file, pickle.HIGHEST_PROTOCOL)
                file.flush()
                socket.send_fds(channel, [b"."], [file.fileno()])
    finally:
        os._exit(0)


def _list_descriptors() -> list[int]:
    return [number for number in map(int, os.listdir("/proc/self/fd")) if number > 2]


def _read_file_positions() -> dict[int, int]:
    """Return the offsets of open files. After the fork, the rank could move them before the worker looks."""
    positions = {}
    for number in _list_descriptors():
        with suppress(OSError):  # closed meanwhile
            if stat.S_ISREG(os.fstat(number).st_mode):
                positions[number] = os.lseek(number, 0, os.SEEK_CUR)
    return positions


def _isolate_descriptors(kept: set[int], positions: dict[int, int]) -> None:
    """Reopen files read-only with their own offsets, and make all other inherited descriptors unusable.

    A shared offset would corrupt the reads of both processes. A shared socket would hide the rank's exit from peers.
    """
    unusable = os.open(os.devnull, os.O_PATH)
    for number in set(_list_descriptors()) - {*kept, unusable}:
        with suppress(OSError):
            if number in positions:
                reopened = os.open(f"/proc/self/fd/{number}", os.O_RDONLY | os.O_NONBLOCK)
                os.lseek(reopened, positions[number], os.SEEK_SET)
                os.dup2(reopened, number)
                os.close(reopened)
                continue
        os.dup2(unusable, number)


def _forbid_tensors() -> None:
    """Exit on any use of MindSpore's runtime: its threads do not survive a fork, and the parameters here are stale."""
    ms = sys.modules.get("mindspore")
    if ms is None:
        return
    methods = {
        ms.Tensor: "__init__ __getitem__ __setitem__ __array__ __int__ __float__ __bool__ asnumpy numpy item tolist",
        ms.Parameter: "set_data assign_value",
        ms.nn.Cell: "__call__",
        ms.ops.Primitive: "__call__",
    }
    for owner, names in methods.items():
        for name in names.split():
            setattr(owner, name, lambda *args, **kwargs: os._exit(0))
