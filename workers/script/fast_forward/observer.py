"""The audit hook of an own loop, which passes the script's changes to the journal and its calls to `OutsideCalls`."""

import contextlib
import multiprocessing
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from workers.common.messages.compact import compact
from workers.script.fast_forward import outside_calls
from workers.script.fast_forward.changes import ChangeJournal, list_tree, needs_no_copy
from workers.script.fast_forward.outside_calls import OWN_PACKAGES, TENSOR_SUFFIXES, OutsideCalls, find_caller
from workers.snapshot.files import WRITER_THREADS, FileTracker
from workers.snapshot.keeping import COMMAND_EVENTS, resolve_target

ASYNC_SAVE = WRITER_THREADS[1]
"""MindSpore's name for the thread or process of `async_save`."""
ENTRY_EVENTS = {
    "os.remove": ("remove", 0, 1),
    "os.rmdir": ("remove", 0, 1),
    "os.mkdir": ("create", 0, 2),
    "os.symlink": ("create", 1, 2),
    "os.link": ("create", 1, 3),
}
"""The kind of each event's change, and the positions of its path and its folder descriptor."""
EVENTS = frozenset(
    {"open", "os.rename", "os.truncate", "os.chdir", "shutil.copyfile", "sqlite3.connect"}
    | {"tempfile.mkstemp", "tempfile.mkdtemp", *ENTRY_EVENTS, *COMMAND_EVENTS, *outside_calls.SOCKET_EVENTS}
)


class Observer:
    """Follows the script's file accesses, connections and programs while it is active."""

    def __init__(self, files: FileTracker, journal: ChangeJournal) -> None:
        self._files = files
        self._journal = journal
        self._pid = os.getpid()
        self.calls = OutsideCalls()
        self.is_active = True
        self.databases: set[str] = set()
        """SQLite's files, which other processes may use too, and which are therefore not rolled back."""
        self.on_problem: Callable[[str], None] = lambda _: None
        self.on_chdir: Callable[[str], None] = lambda _: None
        self.on_change: Callable[[str], None] = lambda _: None

    def observe_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle an audit event; see `sys.addaudithook`."""
        if event not in EVENTS or not self.is_active or self._files.is_suspended:
            return
        known = self.calls.problem
        # An error here would fail the script's own call, which reports a bad argument or a full disk by itself.
        with self._files.suspended(), contextlib.suppress(OSError, TypeError, ValueError):
            self._dispatch(event, args)
        if self.calls.problem != known:
            self.on_problem(self.calls.problem)

    def _dispatch(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            self._observe_open(args[0], args[2])
        elif event in ENTRY_EVENTS:
            kind, name, folder = ENTRY_EVENTS[event]
            if not self._journal.is_summarized(os.fsdecode(args[name])):
                self._add(kind, resolve_target(args[name], args[folder]))
        elif event == "os.rename":
            self._add_transfer("move", resolve_target(args[0], args[2]), resolve_target(args[1], args[3]))
        elif event in COMMAND_EVENTS:
            self._observe_command(event, args)
        elif event in outside_calls.SOCKET_EVENTS:
            self.calls.observe_socket(args[0])
        elif event.startswith("tempfile"):
            self._journal.add_temporary(os.fsdecode(args[0]))
        else:
            self._observe_path(event, resolve_target(args[0], follows_link=True), args)

    def _observe_path(self, event: str, path: str, args: tuple[Any, ...]) -> None:
        if event == "os.truncate":
            self._add("write", path)
        elif event == "os.chdir":
            self.on_chdir(path)
        elif event == "shutil.copyfile":
            self.calls.observe_change(resolve_target(args[1], follows_link=True), path)
        else:
            self.databases.add(path)
            self.calls.has_calls = True  # even in a view, a tracker such as Optuna writes to its real database

    def _observe_open(self, target: Any, flags: int) -> None:
        if flags & os.O_ACCMODE == os.O_RDONLY:
            self.calls.observe_read(target)
        elif not isinstance(target, int) and not self._journal.is_summarized(os.fsdecode(target)):
            path = resolve_target(target, follows_link=True)
            if os.path.isfile(path) or not os.path.exists(path):  # not a device or a pipe
                self._add("write" if flags & os.O_TRUNC else "append" if flags & os.O_APPEND else "update", path)

    def _observe_command(self, event: str, args: tuple[Any, ...]) -> None:
        if find_caller() in OWN_PACKAGES:
            return
        commands = outside_calls.parse_commands(event, args)
        self.calls.observe_commands(commands)
        folder = os.fsdecode(args[2] or ".") if event == "subprocess.Popen" else "."
        for kind, *names in outside_calls.list_changes(commands, folder):
            paths = [resolve_target(name.rstrip("/"), follows_link=kind in ("write", "append")) for name in names]
            if kind in ("copy", "move"):
                self._add_transfer(kind, *paths)
                continue
            for path in list_tree(paths[0]) if kind == "remove" else paths[-1:]:
                self._add("remove" if kind == "link" else kind, path)

    def _add_transfer(self, kind: str, source: str, target: str) -> None:
        for path in list(list_tree(source)) if os.path.lexists(source) else ():
            new = target + path.removeprefix(source)
            self.calls.observe_change(new, path)
            if kind == "copy":
                self._add("create" if os.path.isdir(path) else "write", new)
            else:
                self._add("remove", path)
                self._add("remove", new, is_renamed=needs_no_copy(path) or new.endswith(TENSOR_SUFFIXES))

    def _add(self, kind: str, path: str, *, is_renamed: bool = False) -> None:
        if (kind == "create" and os.path.lexists(path)) or not self._journal.is_tracked(path):
            return
        self.on_change(path)
        self.calls.observe_change(path)
        if self._is_writer(kind):
            destroys = kind in ("write", "remove")
            self._journal.add(path, destroys=destroys, is_unlinked=kind == "remove", is_renamed=is_renamed)
        elif self._journal.is_training and path.endswith(TENSOR_SUFFIXES):
            # Its save may be under way at a checkpoint, or reach the real files after a fast-forward.
            self.calls.problem = self.calls.problem or compact("heard_resume_background_save", Path(path).name)

    def _is_writer(self, kind: str) -> bool:
        """Return whether a change belongs to a step. Dataset workers may be filling a cache at any time."""
        if os.getpid() != self._pid:
            return multiprocessing.current_process().name == ASYNC_SAVE
        return kind == "append" or threading.current_thread().name in WRITER_THREADS


def finish_async_saves() -> None:
    """Wait for the files that `save_checkpoint` writes in the background."""
    writers: list[Any] = [*threading.enumerate(), *multiprocessing.active_children()]
    for writer in writers:
        if writer.name == ASYNC_SAVE:
            writer.join()
