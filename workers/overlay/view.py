"""A process's private view of the files: it reads the real ones, and its changes go to an upper layer.

A library (csrc) wraps the C library's file functions, so the view covers Python, native code and child programs.
"""

import ctypes
import functools
import multiprocessing
import os
import platform
import shutil
import sys
import tempfile
import traceback
from collections.abc import Iterable
from enum import IntEnum
from pathlib import Path
from typing import Any

import safetensors

from workers.common.errors import UnfitNode
from workers.common.messages.reason import Reason
from workers.kernels import build
from workers.overlay import databases
from workers.overlay.journal import CHANGES, Journal, read_journal
from workers.overlay.upper import MERGED, SHARED, UpperLayer, read_marker

VARIABLES = "LD_PRELOAD", "MUSTER_OVERLAY"
"""The library sets these for `os.system`."""
LIBRARY_FOLDERS = "~/.cache/huggingface", "~/.cache/modelscope", "~/.mindspore", "~/ascend", "~/atc_data"
LIBRARY_VARIABLES = (
    "HF_HOME",
    "HF_HUB_CACHE",
    "MODELSCOPE_CACHE",
    "ASCEND_CACHE_PATH",
    "ASCEND_WORK_PATH",
    "ASCEND_PROCESS_LOG_PATH",
)
"""The downloads of model hubs, and CANN's logs and compiled operators, which concurrent processes share by design."""
TRACKERS = frozenset({"mlflow", "optuna"})
"""Packages whose SQLite database stands for a tracking server. Each run registers there under a new id."""


class Mode(IntEnum):
    """As in csrc/overlay.h."""

    OFF = 0
    COPY_ON_WRITE = 1
    WRITE_THROUGH = 2


class Overlay:
    """A view with its state in the new `folder`. A process can have only one.

    Accesses below the `shared` folders, which must include `folder`, always reach the real files. With `parent`, the
    folder of another view, this one starts with a copy of that view's changes.
    """

    def __init__(self, folder: Path, shared: Iterable[Path], parent: Path | None = None) -> None:
        self.folder = folder.resolve()
        self.upper = UpperLayer(self.folder / "upper")
        self.shared = [path.resolve() for path in (*shared, *list_library_folders())]
        self.folder.mkdir()
        self.upper.root.mkdir(MERGED)
        (self.folder / "journal").touch()
        (self.folder / "mode").write_bytes(bytes([Mode.OFF]))
        if parent is not None:
            _copy_layer(parent / "upper", self.upper.root)
        for path in sorted(self.shared):
            if path.parent.is_dir():
                self.upper.mark(path, SHARED)
        self.has_connected = False
        """Whether this process has opened an SQLite connection in the view."""
        self.shared_databases: set[Path] = set()
        self.denied_deletions: set[Path] = set()
        """The shared databases in which this process has tried to delete rows or a table."""
        self._is_installed = False
        self._mode = Mode.OFF

    def enter(self) -> None:
        """Keep all changes private from now on, also those of child processes. Raises UnfitNode."""
        if not self._is_installed:
            self._install()
        self._set_mode(Mode.COPY_ON_WRITE)

    def write_through(self) -> None:
        """Keep the private files, but let changes to any others reach the real files. New programs see only those."""
        changes = [path for path in self.read_journal().list_paths(*CHANGES) if "__pycache__" not in path.parts]
        self._set_mode(Mode.WRITE_THROUGH if changes else Mode.OFF)

    def leave(self) -> None:
        """Use the real files, also in child processes. See `publish_changes` for the private ones."""
        self._set_mode(Mode.OFF)

    @property
    def is_private(self) -> bool:
        """Whether all changes are private. Unlike an attribute, this is current in a forked process too."""
        return (self.folder / "mode").read_bytes()[0] == Mode.COPY_ON_WRITE

    def share_database(self, database: Path) -> None:
        """Use a real database, unless the view has a copy of it. Call it outside the view."""
        if self.upper.has_entry(database):
            return
        if not self.shared_databases:
            self._deny_deletions()
        self.shared_databases.add(database)
        for path in databases.list_files(database):
            self.upper.share_file(path)

    def _deny_deletions(self) -> None:
        """Startup code that clears its old results would delete the job's own rows whenever a rank joins."""
        import sqlite3  # noqa: PLC0415 - some builds of Python lack it

        create = sqlite3.connect

        def authorize(path: Path, action: int, table: str | None, _: object, schema: str | None, *__: object) -> int:
            is_deletion = action == sqlite3.SQLITE_DELETE and schema == "main" and not str(table).startswith("sqlite_")
            if is_deletion and self._mode == Mode.COPY_ON_WRITE:
                self.denied_deletions.add(path)
                return sqlite3.SQLITE_DENY
            return sqlite3.SQLITE_OK

        @functools.wraps(create)
        def connect(database: Any, *args: Any, **kwargs: Any) -> Any:
            connection = create(database, *args, **kwargs)
            path = Path(os.fsdecode(database).removeprefix("file:").partition("?")[0]).resolve()
            if path in self.shared_databases and self._mode == Mode.COPY_ON_WRITE and not _is_in_tracker():
                connection.set_authorizer(functools.partial(authorize, path))
            return connection

        vars(sqlite3)["connect"] = connect
        vars(sqlite3.dbapi2)["connect"] = connect

    def read_journal(self) -> Journal:
        """Return what the view's processes have seen and changed."""
        return read_journal(self.folder / "journal")

    def keep_inode(self, real: int, private: int) -> None:
        """Make `stat` in this process report a private file's inode for the real one. Both are descriptors."""
        _load_library().overlay_alias(real, private)

    def _set_mode(self, mode: Mode) -> None:
        with (self.folder / "mode").open("r+b") as file:
            file.write(bytes([mode]))
        if self._mode == Mode.COPY_ON_WRITE:
            for name in VARIABLES:
                os.putenv(name, os.environ[name]) if name in os.environ else os.unsetenv(name)
        self._mode = mode

    def _install(self) -> None:
        library = _load_library()
        if error := library.overlay_open(bytes(self.folder)) or library.overlay_install():
            raise UnfitNode(Reason.of("overlay_not_loaded", path=library._name, why=os.strerror(error)))
        self._is_installed = True
        sys.addaudithook(self._share_temporary_file)
        sys.addaudithook(self._observe_connection)
        self._stage_safetensors()
        # The kernel creates sockets, so their folder must be real. This path is short enough for a socket's address.
        (self.folder / "sockets").mkdir()
        sockets = f"/proc/{os.getpid()}/fd/{os.open(self.folder / 'sockets', os.O_PATH)}"
        multiprocessing.current_process()._config.setdefault("tempdir", sockets)  # type: ignore[attr-defined]

    def _stage_safetensors(self) -> None:
        """That package renames its file with a direct system call, which finds only real files."""
        write = safetensors.serialize_file

        def serialize_file(tensors: Any, filename: Any, *args: Any, **kwargs: Any) -> None:
            if self._mode == Mode.OFF:
                write(tensors, filename, *args, **kwargs)
                return
            staged = self.folder / os.urandom(8).hex()
            write(tensors, str(staged), *args, **kwargs)
            shutil.move(staged, filename)

        for name, module in list(sys.modules.items()):
            if name.startswith("safetensors") and vars(module).get("serialize_file") is write:
                vars(module)["serialize_file"] = serialize_file

    def _share_temporary_file(self, event: str, args: tuple[Any, ...]) -> None:
        """An audit hook. A file or folder with a unique name harms no other run, and other programs may need it."""
        if event in ("tempfile.mkstemp", "tempfile.mkdtemp") and self._mode == Mode.COPY_ON_WRITE:
            path = Path(os.fsdecode(args[0]))
            if str(path.parent) in (tempfile.tempdir, "/dev/shm"):
                _load_library().overlay_share_new(bytes(path))

    def _observe_connection(self, event: str, args: tuple[Any, ...]) -> None:
        """An audit hook. A tracker uses its real database if that exists, unless the run has changed it."""
        if event != "sqlite3.connect" or self._mode != Mode.COPY_ON_WRITE:
            return
        self.has_connected = True
        if not _is_in_tracker():
            return
        database = Path(os.fsdecode(args[0])).resolve()
        is_real = Path(f"/proc/self/root{database}").is_file()  # the view leaves this path to the kernel
        if is_real and not self.upper.has_entry(database) and not self.read_journal().has(database, *CHANGES):
            for path in databases.list_files(database):
                self.upper.share_file(path)


def _is_in_tracker() -> bool:
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
    return not TRACKERS.isdisjoint(name.partition(".")[0] for name in modules)


@functools.cache
def _load_library() -> ctypes.CDLL:
    target = f"overlay-{platform.machine()}"
    path = build.locate_library(target)
    try:
        if not build.is_current(target):
            raise UnfitNode(Reason.of("overlay_not_built", path=path))
        if {" ", ":"} & set(str(path)):  # they separate the entries of LD_PRELOAD
            return ctypes.CDLL(f"/proc/{os.getpid()}/fd/{os.open(path, os.O_RDONLY)}")
        return ctypes.CDLL(str(path))
    except OSError as error:
        raise UnfitNode(Reason.of("overlay_not_loaded", path=path, why=error)) from error


def accepts_view(program: str) -> bool:
    """Return whether a child program would use the view, unlike a static, Go or setuid one. Raises UnfitNode."""
    accepts = _load_library().overlay_accepts_preload
    accepts.restype = ctypes.c_bool
    return bool(accepts(os.fsencode(program)))


def list_library_folders() -> list[Path]:
    """Return the folders that every view shares."""
    names = (*map(os.path.expanduser, LIBRARY_FOLDERS), *(os.environ.get(name, "") for name in LIBRARY_VARIABLES))
    return [Path(name) for name in names if name.startswith("/")]


def _copy_layer(source: Path, target: Path) -> None:
    """Copy an upper layer, without its shared folders, pipes and sockets."""

    def list_omitted(folder: str, names: list[str]) -> list[str]:
        paths = (Path(folder, name) for name in names)
        return [path.name for path in paths if read_marker(path) == SHARED or path.is_fifo() or path.is_socket()]

    shutil.copytree(source, target, symlinks=True, ignore=list_omitted, dirs_exist_ok=True)
