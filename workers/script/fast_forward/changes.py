"""An undo journal of the paths that an own loop changes.

A path's state at a checkpoint is its version in that checkpoint or, if the loop had not changed it yet, the version
that this journal has retained before the loop's first change. The start's changes are only named, so unpacking a
dataset copies nothing.
"""

import contextlib
import json
import os
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from time import CLOCK_REALTIME, clock_gettime_ns

import msgspec

from workers.overlay.view import list_library_folders
from workers.script.fast_forward.outside_calls import MUSTER_FOLDER, TENSOR_SUFFIXES, find_caller
from workers.snapshot.files import JOURNAL_PREFIX, FileTracker, Version, read_stamp
from workers.snapshot.keeping import KEPT_FOLDER
from workers.snapshot.saves import CHECKPOINT_SUFFIXES

PREFIX = "changes-"
JSON_PATH = re.compile(r'"/(?:[^"\\\n]|\\.)*"')
MAX_START_PATHS = 1000
"""Beyond this number, a folder that the start has created stands for its entries."""
MAX_COPIED_RENAME_BYTES = 1 << 20
"""A smaller file is copied even if a link would do now, because the script may write it in place later."""
IGNORED_FOLDERS = "/proc", "/dev", "/sys", "~/.cache", "~/.config"
IGNORED_NAMES = frozenset({"__pycache__", "kernel_meta", KEPT_FOLDER})


class Change(msgspec.Struct, frozen=True, array_like=True):
    """The first change of a path, in the start or in training."""

    before: Version
    is_training: bool
    is_owned: bool
    """Whether the job has created or emptied the path. Other jobs may append to any other file."""
    time_ns: int = msgspec.field(default_factory=lambda: clock_gettime_ns(CLOCK_REALTIME))
    """Orders the changes of different ranks."""


def describe_entry(path: str) -> Version:
    """Return the version of a folder, link or missing entry, or that of a file without its content."""
    if os.path.islink(path):
        return Version(path, link_target=os.readlink(path))
    return Version(path, *stamp) if (stamp := read_stamp(path)) else Version(path, is_folder=os.path.isdir(path))


def is_missing(version: Version) -> bool:
    """Return whether a version describes a path without an entry."""
    return version.size < 0 and not version.is_folder and not version.link_target


def select_first(changes: Iterable[Change]) -> dict[str, Version]:
    """Return each path's version before its first change."""
    first: dict[str, Version] = {}
    for change in changes:
        first.setdefault(change.before.path, change.before)
    return first


def needs_no_copy(path: str) -> bool:
    """Return whether a file that is renamed or removed is retained as a hard link."""
    return path.endswith(CHECKPOINT_SUFFIXES) or (read_stamp(path) or (0, 0))[0] > MAX_COPIED_RENAME_BYTES


class ChangeJournal:
    """One rank's changes. `shared`: Muster's own folders."""

    def __init__(self, files: FileTracker, shared: Sequence[Path]) -> None:
        self._files = files
        self.path = files.store / f"{PREFIX}{files.rank}"
        self._offset = 0
        self._shared = tuple(f"{path.resolve()}/" for path in shared)
        ignored = (*map(os.path.expanduser, IGNORED_FOLDERS), *map(str, list_library_folders()))
        self._ignored = tuple(f"{os.path.realpath(path)}/" for path in ignored)
        self._workdir = f"{files.workdir}/"
        self._temporary: set[str] = set()
        self._retained: set[str] = set()
        self.is_training = False
        self.start: dict[str, Change] = {}
        self.trained: dict[str, bool] = {}
        """The paths that the loop has changed, and whether the job owns each."""

    def read(self, path: Path, offset: int = 0) -> list[Change]:
        """Return the entries of a rank's journal, with their current paths."""
        changes = []
        data = b""
        with contextlib.suppress(FileNotFoundError), path.open("rb") as journal:
            journal.seek(offset)
            data = journal.read()
        for line in data.splitlines():
            with contextlib.suppress(ValueError):  # an empty line, or one cut short by a crash
                change = msgspec.convert(json.loads(line), Change)
                changes.append(msgspec.structs.replace(change, before=self._files.relocate([change.before])[0]))
        return changes

    def read_all(self) -> list[Change]:
        """Return the entries of all ranks, the oldest first."""
        changes = (change for path in self._files.store.glob(f"{PREFIX}*") for change in self.read(path))
        return sorted(changes, key=lambda change: change.time_ns)

    def list_paths_of_other_jobs(self, since_ns: int) -> set[str]:
        """Return the paths in the other jobs' journals, of any kind of training, that have grown since a time."""
        store = self._files.store
        paths: set[str] = set()
        for prefix in (PREFIX, JOURNAL_PREFIX):
            for journal in store.parents[1].glob(f"*/{store.name}/{prefix}*"):
                with contextlib.suppress(OSError, ValueError):  # a job that is being deleted, or another user's
                    if journal.parent != store and journal.stat().st_mtime_ns >= since_ns:
                        paths.update(map(json.loads, JSON_PATH.findall(journal.read_text())))
        return paths

    def begin_training(self) -> None:
        """Replace the journal of an earlier attempt that this one does not resume."""
        self.is_training = True
        self.path.write_text("".join(map(_encode, self.start.values())))
        self._offset = self.path.stat().st_size

    def continue_in(self, path: Path, trained: Iterable[str]) -> None:
        """Append to an earlier attempt's journal, from a checkpoint at which the loop had changed these paths."""
        self.path = path
        self._offset = path.stat().st_size if path.exists() else 0
        self._retained = {change.before.path for change in self.read(path) if change.is_training}
        self.trained = dict.fromkeys(trained, False)

    def add_child_changes(self) -> None:
        """Add what a forked process has appended, such as that of `async_save="process"`."""
        for change in self.read(self.path, self._offset):
            if change.before.path not in self.trained:
                self._track(change.before.path, is_owned=change.is_owned, is_renamed=True)
        self._offset = self.path.stat().st_size if self.path.exists() else 0

    def add_temporary(self, path: str) -> None:
        """Ignore a file or folder with a unique name in the system's temporary folder."""
        if os.path.dirname(path) == tempfile.tempdir:
            self._temporary.add(os.path.realpath(path))

    def is_summarized(self, path: str) -> bool:
        """Return whether a path needs no entry, because it lies in a dataset that the start unpacks."""
        if self.is_training or len(self.start) < MAX_START_PATHS:
            return False
        return any(str(folder) in self.start for folder in Path(os.path.abspath(path)).parents)

    def is_tracked(self, path: str) -> bool:
        """Return whether the path of the current audit event is the script's."""
        if not path or not IGNORED_NAMES.isdisjoint(path.split("/")):
            return False
        if path.startswith(self._workdir):
            return True
        if not self._temporary.isdisjoint([path, *map(str, Path(path).parents)]):
            return path.endswith(TENSOR_SUFFIXES)  # a fast-forward cannot find it again, which is a mismatch
        if path.startswith(self._shared):  # a script reaches these folders with a path like ../output
            return find_caller() != MUSTER_FOLDER
        return not path.startswith(self._ignored)

    def add(self, path: str, *, destroys: bool, is_unlinked: bool = False, is_renamed: bool = False) -> None:
        """Record a change that is about to happen.

        `destroys`: it discards the content. `is_unlinked`: it leaves the old inode as it is. `is_renamed`: so will the
        next change, presumably.
        """
        before = describe_entry(path)
        is_owned = destroys or is_missing(before)
        if not self.is_training:
            if path not in self.start or (is_owned and not self.start[path].is_owned):
                self.start[path] = Change(self.start[path].before if path in self.start else before, False, is_owned)
            return
        if is_owned or (path in self.start and self.start[path].is_owned):
            self._files.claim([path])
        if path not in self.trained or (is_owned and not self.trained[path]):
            is_first = path not in self.trained and path not in self._retained and not self._files.is_private
            if is_first and before.size >= 0 and self._files.owns(path):
                before = self._files.retain(path, (before.size, before.mtime_ns), is_unlinked and needs_no_copy(path))
            self._append(Change(before, True, is_owned))
        self._track(path, is_owned=is_owned, is_renamed=is_renamed)

    def add_open(self, path: str) -> None:
        """Record a file that the script holds open, and may have written since the last checkpoint."""
        if path not in self.trained:
            self._append(Change(describe_entry(path), True, path in self.start and self.start[path].is_owned))
        self._track(path, is_owned=False, is_renamed=False)

    def _append(self, change: Change) -> None:
        with self.path.open("a") as journal:
            journal.write(_encode(change))

    def _track(self, path: str, *, is_owned: bool, is_renamed: bool) -> None:
        self.trained[path] = is_owned or self.trained.get(path, False)
        if not self._files.is_private:
            self._files.track(path, is_renamed=is_renamed)


def list_tree(path: str) -> Iterator[str]:
    """Yield a path, and all below it if it is a folder."""
    yield path
    if os.path.isdir(path) and not os.path.islink(path):
        yield from map(str, Path(path).rglob("*"))


def _encode(change: Change) -> str:
    """The standard library's JSON preserves file names that are not UTF-8."""
    return "\n" + json.dumps(msgspec.to_builtins(change))
