"""Confinement of the prefetching worker: it exits before a read changes a file or uses what belongs to the rank.

The rank repeats such a read. A dataset often fills a cache, and would take a half-written file for a cached sample, so
the worker must not begin the write. An audit hook sees Python's writes, but not those of a native library or a child.

An exception would not do: many datasets catch every error, and return another sample or delete the file instead.
"""

import bz2
import gc
import gzip
import io
import lzma
import multiprocessing.synchronize
import multiprocessing.util
import os
import re
import socket
import stat
import sys
from contextlib import suppress
from fcntl import F_GETFL, fcntl
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from workers.common.error_text import OWN_FOLDER
from workers.data.descriptors import list_own_mappings, list_own_writers

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
FILE_EVENTS = frozenset({"open", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink"})
LOCK_EVENTS = frozenset({"fcntl.flock", "fcntl.lockf"})
WATCHED_EVENTS = FILE_EVENTS | LOCK_EVENTS
DATA_FOLDER = f"{Path(__file__).parents[1]}/"
SHARED_BY_DESIGN = re.compile(
    r"^(?!/)|^/(memfd:|SYSV|anon_hugepage|dev/(?!shm/))|/(sem\.|pym-|psm_)[^/]*$|(-shm|-lock|/lock\.mdb|/phase)$"
)
"""The mappings of Muster, of drivers and of `multiprocessing`, and the lock tables of SQLite and LMDB."""
BUFFERED_FILES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom
COMPRESSED_FILES = gzip.GzipFile, bz2.BZ2File, lzma.LZMAFile
"""A compressor can hold back what was written, even after a flush."""
TENSOR_METHODS = "__init__ __getitem__ __setitem__ __array__ __int__ __float__ __bool__ asnumpy numpy item tolist"


def find_writable_mapping() -> Path | None:
    """Return a file that the program has mapped for writing. A worker would share its bytes, but not their index."""
    writable = (each.path for each in list_own_mappings() if each.is_writable)
    return next((path for path in writable if not SHARED_BY_DESIGN.search(str(path))), None)


class Confinement:
    """Confines the calling process, which has just been forked. `positions` are from `read_file_positions`."""

    def __init__(self, channel: int, positions: dict[int, int]) -> None:
        files = _list_buffered_files()
        self._files = [file for file in files if isinstance(file, BUFFERED_FILES)]
        self._sizes = {file: file.tell() for file in files if isinstance(file, COMPRESSED_FILES) and file.writable()}
        self._written = _isolate_descriptors(channel, positions)
        self._take_written()  # the rank writes what its buffers held at the fork
        _forget_acquisitions()
        _forbid_tensors()
        sys.dont_write_bytecode = True
        sys.addaudithook(partial(_forbid_writes, os.getpid()))

    def end_read(self) -> None:
        """Exit if the latest read wrote to a connection or a file of the rank, even if it caught the error."""
        if self._take_written() or any(file.closed or file.tell() != size for file, size in self._sizes.items()):
            exit_worker()
        _forget_acquisitions()

    def _take_written(self) -> bool:
        """Return whether anything was written since the last call. Flushing a file that was reopened raises."""
        for file in self._files:
            if not file.closed:
                file.flush()
        size = 0
        with suppress(BlockingIOError):
            while chunk := self._written.recv(1 << 16):
                size += len(chunk)
        return size > 0


def _list_buffered_files() -> list[Any]:
    """Return the objects that buffer writes to files. The search copies the rank's pages, so it needs such a file."""
    numbers = {each.number for each in list_own_writers() if each.number > 2}
    if not numbers:
        return []
    gc.unfreeze()
    objects = gc.get_objects()  # noqa: TID251 - a new fork has no other thread
    candidates = [each for each in objects if issubclass(type(each), BUFFERED_FILES + COMPRESSED_FILES)]
    gc.freeze()
    files = []
    for file in candidates:
        with suppress(OSError, ValueError, AttributeError):  # it is closed, or has no descriptor
            if file.fileno() in numbers:
                files.append(file)
    return files


def _forget_acquisitions() -> None:
    """Make `exit_worker` release only what the next read acquires."""
    for lock in _list_process_locks():
        lock._after_fork()


def exit_worker(*arguments: object, **keywords: object) -> NoReturn:
    """Exit without running the dataset's handlers, but release the locks that it shares with the rank."""
    try:
        for lock in _list_process_locks():
            for _ in range(lock._count()):
                lock.release()
    finally:
        os._exit(0)


def _list_process_locks() -> list[Any]:
    """Return the native objects of `multiprocessing`'s locks and semaphores, which only its registry lists."""
    registered = vars(multiprocessing.util)["_afterfork_registry"].values()
    return [vars(each)["_semlock"] for each in registered if isinstance(each, multiprocessing.synchronize.SemLock)]


def _list_descriptors() -> list[int]:
    return [number for number in map(int, os.listdir("/proc/self/fd")) if number > 2]


def read_file_positions() -> dict[int, int]:
    """Return the offsets of the files that are open for reading. After the fork, the rank could move them."""
    positions = {}
    for number in _list_descriptors():
        with suppress(OSError):  # closed meanwhile
            if stat.S_ISREG(os.fstat(number).st_mode) and _get_access(number) != os.O_WRONLY:
                positions[number] = os.lseek(number, 0, os.SEEK_CUR)
    return positions


def _get_access(number: int) -> int:
    return fcntl(number, F_GETFL) & os.O_ACCMODE


def _isolate_descriptors(channel: int, positions: dict[int, int]) -> socket.socket:
    """Reopen files read-only with their own offsets. Return a socket that gets what is written to other descriptors.

    A shared offset would corrupt the reads of both processes. A shared socket would hide the rank's exit from peers.
    """
    inherited = set(_list_descriptors()) - {channel}
    unusable = os.open(os.devnull, os.O_PATH)
    trap, written = socket.socketpair()
    written.shutdown(socket.SHUT_WR)  # a connection pool then takes the connection for closed, and opens its own
    trap.setblocking(False)
    written.setblocking(False)
    for number in inherited - {unusable, trap.fileno(), written.fileno()}:
        replacement = unusable
        with suppress(OSError):
            if number in positions:
                reopened = os.open(f"/proc/self/fd/{number}", os.O_RDONLY | os.O_NONBLOCK)
                os.lseek(reopened, positions[number], os.SEEK_SET)
                os.dup2(reopened, number)
                os.close(reopened)
                continue
            if _get_access(number) != os.O_RDONLY:
                replacement = trap.fileno()
        os.dup2(replacement, number)
    trap.detach()  # it stays open, or `written` would see its end
    return written


def _forbid_tensors() -> None:
    """Exit on any use of MindSpore's runtime: its threads do not survive a fork, and the parameters here are stale."""
    ms = sys.modules.get("mindspore")
    if ms is None:
        return
    methods = {
        ms.Tensor: TENSOR_METHODS,
        ms.Parameter: "set_data assign_value",
        ms.nn.Cell: "__call__",
        ms.ops.Primitive: "__call__",
    }
    for owner, names in methods.items():
        for name in names.split():
            setattr(owner, name, exit_worker)


def _forbid_writes(worker: int, event: str, arguments: tuple[Any, ...]) -> None:
    if event not in WATCHED_EVENTS or os.getpid() != worker:  # the exit of a child would look like success
        return
    if event in FILE_EVENTS and _changes_file(event, arguments) and not _is_own_call(sys._getframe(1)):
        exit_worker()
    if event in LOCK_EVENTS and stat.S_ISSOCK(os.fstat(arguments[0]).st_mode):  # the rank's lock file was replaced
        exit_worker()


def _changes_file(event: str, arguments: tuple[Any, ...]) -> bool:
    path = arguments[0]
    if event == "open":
        is_file = not isinstance(path, int) and os.fsdecode(path) != os.devnull
        return is_file and bool(arguments[2] & WRITE_FLAGS)
    return not (event == "os.mkdir" and os.path.isdir(path))


def _is_own_call(frame: FrameType | None) -> bool:
    """Return whether Muster's data code writes, as for an epoch's permutation. Its caches are safe to share.

    Muster's other frames may only pass on the user's call, as the wrapper of `open` in an elastic script does.
    """
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        file = frame.f_code.co_filename
        is_standard = package in sys.stdlib_module_names and file.startswith((os.path.dirname(os.__file__), "<frozen"))
        if file.startswith(DATA_FOLDER):
            return True
        if not (is_standard or package == "numpy" or file.startswith(OWN_FOLDER)):
            return False
        frame = frame.f_back
    return False
