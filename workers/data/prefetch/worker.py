"""A forked process that reads micro-batches in the order requested.

It never reports an error: it exits, and the rank reads that micro-batch itself. Each result travels as an anonymous
file, so the worker does not wait for the rank to receive it.
"""

import gc
import os
import pickle
import signal
import socket
import stat
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

Key = tuple[int, int]
"""A step, and the index of a micro-batch in it."""
Reader = Callable[[Key], Any]


class Worker:
    """The rank's handle of the process, which calls `read` for each request. All methods raise OSError if it fails."""

    def __init__(self, read: Reader, timeout: float) -> None:
        self.pending: deque[Key] = deque()
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            positions = _read_file_positions()
            pid = os.fork()
            if pid == 0:
                _serve(theirs, positions, read)
        self._socket.settimeout(timeout)
        self.stop = weakref.finalize(self, _stop, pid, self._socket, timeout)

    def request(self, key: Key) -> None:
        """Queue a micro-batch, unless it is pending."""
        if key not in self.pending:
            self._socket.send(pickle.dumps(key))
            self.pending.append(key)

    def receive(self, key: Key) -> Any:
        """Return a pending micro-batch, and discard those requested before it."""
        while True:
            _, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
            if not descriptors:
                raise ChildProcessError("the worker has exited")
            with os.fdopen(descriptors[0], "rb") as file:
                if self.pending.popleft() == key:
                    file.seek(0)
                    return pickle.load(file)


def _stop(pid: int, channel: socket.socket, timeout: float) -> None:
    """Let the current read finish: it may hold a lock that the rank shares, or be writing a file."""
    channel.close()
    deadline = time.monotonic() + timeout
    with suppress(ChildProcessError):  # the program has reaped it
        while os.waitpid(pid, os.WNOHANG) == (0, 0):
            if time.monotonic() > deadline:
                os.kill(pid, signal.SIGKILL)
            time.sleep(0.002)


def _serve(channel: socket.socket, positions: dict[int, int], read: Reader) -> NoReturn:
    try:
        gc.freeze()  # a collection would copy the rank's pages, and finalize its objects
        _isolate_descriptors(channel.fileno(), positions)
        _forbid_tensors()
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")
        while request := channel.recv(256):
            result = read(pickle.loads(request))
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


def _isolate_descriptors(channel: int, positions: dict[int, int]) -> None:
    """Reopen files read-only with their own offsets, and make all other inherited descriptors unusable.

    A shared offset would corrupt the reads of both processes. A shared socket would hide the rank's exit from peers.
    """
    unusable = os.open(os.devnull, os.O_PATH)
    for number in set(_list_descriptors()) - {channel, unusable}:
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
