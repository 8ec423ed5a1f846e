"""The files outside an elastic script's workspace, such as an absolute output folder.

Every run of the script's start has a private view of them (workers/overlay). The first leader applies its changes to
the real files. A later leader adds only what is missing, and continues in the real files.
"""

import filecmp
import math
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError, StorageError
from workers.common.messages.reason import Reason, abridge
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import Work
from workers.compute.elastic.outside_changes import OutsideChanges
from workers.compute.elastic.outside_logs import OutsideLogs
from workers.compute.elastic.thread import THREAD_NAME
from workers.data.cache import find_cache_root
from workers.data.descriptors import Descriptor, list_own_writers
from workers.overlay import databases
from workers.overlay.baseline import read_stamp
from workers.overlay.first_run import FirstRun
from workers.overlay.handles import Handles
from workers.overlay.journal import CHANGES, WRITES, Event, Journal
from workers.overlay.publishing import list_conflicts, publish_changes
from workers.overlay.view import Overlay
from workers.snapshot.files import NUMBERED_CHECKPOINT
from workers.snapshot.streams import OPEN_STREAMS

PATH_EVENTS = {
    "open": ((0, None),),
    "os.rename": ((0, 2), (1, 3)),
    "os.remove": ((0, 1),),
    "os.truncate": ((0, None),),
    "os.chmod": ((0, 2),),
    "os.mkdir": ((0, 2),),
    "os.rmdir": ((0, 1),),
    "os.symlink": ((1, 2),),
    "os.link": ((1, 3),),
    "shutil.move": (),
    "shutil.rmtree": ((0, None),),
    "sqlite3.connect": ((0, None),),
}
"""The positions of each audit event's paths and their folder descriptors."""
REMOVALS = "os.remove", "os.rmdir", "shutil.rmtree"
RENAMES = "os.rename", "shutil.move"
LINKS = "os.symlink", "os.link"
ENTRY_EVENTS = (*REMOVALS, *LINKS, "os.rename")
"""They change a symbolic link instead of its target."""
TEXT_SAMPLE_BYTES = 1024
MAX_KEPT_DATABASE_BYTES = 64 << 20
"""A larger database that the start leaves unchanged is taken for a dataset."""


class OutsideFiles:
    """One process's view, with its state in the new `folder`. `parent` is the folder of a view to start from."""

    def __init__(self, work: Work, workspace: Path, folder: Path, parent: Path | None) -> None:
        self._code = Path(work.code).resolve()
        self._workspace = workspace
        storage = open_job_storage(work.storage)
        self.view = Overlay(folder, _list_shared(work, self._code), parent)
        self._first_run = FirstRun(storage, work.replay_of or work.job)
        self._logs = OutsideLogs(storage, work.job)
        self._changes = OutsideChanges(storage, work.job)
        self._notes: list[Reason] = []
        self._programs: set[str] = set()
        self._handles: Handles | None = None
        self._since: int | None = None
        self._added: set[Path] = set()
        """The entries of its start that were missing among the real files."""
        self._owned: set[Path] = set()
        """The real files that this process has created or emptied."""
        self._new: set[Path] = set()
        """Those that it has created since `record_state`."""
        self.written: set[Path] = set()
        """The real files that it has opened for writing."""
        self.contested: list[str] = []
        """The databases whose private copies cannot be published. The ranks must restart, to use the real ones."""
        self._observer = os.getpid(), threading.local()

    def enter(self, *, shares_databases: bool = False) -> None:
        """Show the files as the job's first start saw them, and keep all changes private."""
        self.view.leave()
        for path in self._first_run.list_shared_databases() if shares_databases else ():
            self.view.share_database(path)
        if lost := self._first_run.show(self.view.upper):
            self._notes.append(Reason.of("elastic_outside_changed", names=abridge(list(map(str, lost)))))
        self.view.enter()

    @contextmanager
    def isolating(self, *, is_permanent: bool = False) -> Iterator[None]:
        """Enter the view for the script's code. Afterwards, the dataset may fill a real cache, as under msrun."""
        self.enter(shares_databases=not is_permanent)
        try:
            yield
        except ProgramError as error:
            self._check_programs()
            if self._first_run.load_baselines():
                raise StorageError(Reason.of("elastic_outside_race", why=Reason.from_error(error))) from None
            if self._notes:
                raise ProgramError(Reason.all([Reason.from_error(error), *self._notes])) from None
            raise
        finally:
            if not is_permanent:
                self.view.write_through()
        self._check_programs()

    def _check_programs(self) -> None:
        """Warn of each program that has run outside the view. Raise ProgramError if the start would lose data."""
        if names := sorted(map(str, self.view.denied_deletions)):
            raise ProgramError(Reason.of("elastic_outside_database", names=abridge(names))) from None
        journal = self.view.read_journal()
        if blocked := journal.list_paths(Event.BLOCKED):
            raise ProgramError(Reason.of("elastic_static_program", program=str(blocked[0]))) from None
        programs = [str(path) for path in journal.list_paths(Event.UNWRAPPED)]
        if stale := journal.list_paths(Event.STALE):
            raise ProgramError(
                Reason.of("elastic_static_path", program=abridge(programs), path=str(stale[0]))
            ) from None
        self._notes += [
            Reason.of("elastic_static_effects", program=name) for name in programs if name not in self._programs
        ]
        self._programs.update(programs)

    def take_notes(self) -> list[Reason]:
        """Return and forget the warnings."""
        notes = self._notes
        self._notes = []
        return notes

    @property
    def replaced(self) -> set[Path]:
        """The open files whose content another rank has written."""
        return self._handles.replaced if self._handles else set()

    def publish(self, *, has_run: bool) -> None:
        """Continue in the real files, or set `contested`. `has_run`: whether the job has stored files. Idempotent."""
        self.view.leave()
        self._logs.load()
        self._changes.load()
        if self._since is None:
            try:
                self._publish_changes(has_run=has_run)
            except databases.DatabaseConflict as conflict:
                self._first_run.share_databases(conflict.paths)
                self.contested = list(map(str, conflict.paths))
                return
        self._first_run.record_publication(self._since or 0)
        self._add_open_logs()

    def _publish_changes(self, *, has_run: bool) -> None:
        journal = self.view.read_journal()
        if self._first_run.is_inherited and (kept := self._list_kept(journal)):
            self._notes.append(Reason.of("elastic_outside_kept", names=abridge(kept)))
        self._check_conflicts()
        self._first_run.record(journal, [self._code])
        for path in databases.list_databases(journal):  # no audit event precedes SQLite's writes
            if path.stat().st_size <= MAX_KEPT_DATABASE_BYTES:
                self._first_run.keep_file(path)
        for path in journal.list_paths(*CHANGES):
            is_copy = read_stamp(self.view.upper.locate(path)) == read_stamp(path)  # as after opening with r+
            if not is_copy:
                self._first_run.keep_file(path)
        since: float | None = self._first_run.read_publication()
        if since is None:
            since = 0 if has_run else math.inf  # a job of release 0.6.0 has made its changes directly
        self._added.update(path for path in journal.list_paths(*WRITES) if not os.path.lexists(path))
        try:
            self._since = publish_changes(self.view, since, self._relocate)
            self._handles = Handles(self.view, self._relocate)
        except OSError as error:
            raise ProgramError(Reason.of("elastic_outside_unwritable", why=str(error))) from None
        self._since = 0 if has_run else self._since
        self._owned = set(journal.list_paths(Event.CREATED, Event.TRUNCATED))
        self.written.update(journal.list_paths(*WRITES))
        if shared := sorted(self.view.shared_databases):
            self.written.update(path for each in shared for path in databases.list_files(each))
            self._notes.append(Reason.of("elastic_outside_shared", names=abridge(list(map(str, shared)))))
        sys.addaudithook(self._observe_event)

    def _check_conflicts(self) -> None:
        """Warn if the start's changes overwrite another process's. Raise DatabaseConflict for transactions."""
        if copied := list(filter(self.view.upper.has_entry, self._first_run.list_shared_databases())):
            raise databases.DatabaseConflict(copied)  # this rank started before they were shared
        conflicts = [] if self._first_run.is_recorded else list_conflicts(self.view)
        if paths := list(filter(databases.is_database, conflicts)):
            raise databases.DatabaseConflict(paths)
        if conflicts:
            self._notes.append(Reason.of("elastic_outside_overwritten", names=abridge(list(map(str, conflicts)))))

    def _list_kept(self, journal: Journal) -> list[str]:
        """Return the files of a clone's start, such as a dump of its arguments, that its source wrote differently."""

        def is_kept(path: Path) -> bool:
            is_log = str(path) in self._changes.inherited
            is_derived = "__pycache__" in path.parts or path.name.endswith(databases.SUFFIXES)
            if is_log or is_derived or path.is_relative_to(self._code):
                return False
            place = self.view.upper.locate(path)
            return place.is_file() and path.is_file() and not filecmp.cmp(place, path, shallow=False)

        return [str(path) for path in journal.list_paths(Event.CREATED, Event.TRUNCATED) if is_kept(path)]

    def _relocate(self, path: Path) -> Path:
        """The workspace links to uploaded data, which the node's jobs share. A changed copy replaces the link."""
        return self._workspace / path.relative_to(self._code) if path.is_relative_to(self._code) else path

    def rewind(self, folder: Path) -> None:
        """Return the logs to the state that `record_state` wrote to a folder."""
        self._changes.remove_again(folder, self._added - {each.path for each in list_own_writers()})
        self._added.clear()
        self._notes += self._logs.rewind(folder, self._changes.compare(folder))

    def record_state(self, folder: Path) -> None:
        """Write the logs' sizes and the other files' stamps to a folder that is stored with the callbacks' state."""
        if self._handles is not None:
            self._handles.follow_children()
        self._add_open_logs()
        self._logs.record_sizes(folder)
        self._changes.record_stamps(folder)
        self._new.clear()

    def _add_open_logs(self) -> None:
        for each in list_own_writers():
            if each.path not in self.written:
                continue
            if _is_log(each):
                self._add_log(each.path, each.flags)
            elif not each.path.name.endswith(databases.WAL_INDEX):
                self._changes.add(each.path)

    def _add_log(self, path: Path, flags: int) -> None:
        """A clone keeps the lines that its source has appended, as a second run of the plain script would."""
        is_shared = bool(flags & os.O_APPEND) and str(path) in self._changes.inherited
        self._changes.add(path)
        self._logs.add_log(path, is_owned=path in self._owned and not is_shared, is_new=path in self._new)

    def _observe_event(self, event: str, args: tuple[Any, ...]) -> None:
        """An audit hook, which runs before the leader changes a file."""
        if event not in PATH_EVENTS or (event == "open" and args[2] & os.O_ACCMODE == os.O_RDONLY):
            return
        pid, local = self._observer
        if os.getpid() != pid or getattr(local, "is_busy", False):
            return
        local.is_busy = True
        try:
            if event in RENAMES:
                with suppress(OSError, TypeError, ValueError):
                    self._prepare_rename(event, args)
            for name, folder in PATH_EVENTS[event]:
                with suppress(OSError, TypeError, ValueError):  # the script's own call reports a bad argument
                    path = _resolve(args[name], -1 if folder is None else args[folder], event not in ENTRY_EVENTS)
                    flags = args[2] if event == "open" else 0
                    self._prepare_change(event, path, flags & ~os.O_TRUNC if isinstance(args[name], int) else flags)
        finally:
            local.is_busy = False

    def _is_outside(self, path: Path) -> bool:
        return not any(map(path.is_relative_to, (*self.view.shared, Path("/proc"), Path("/sys"))))

    def _prepare_rename(self, event: str, args: tuple[Any, ...]) -> None:
        folders = args[2:] or (-1, -1)
        source, target = (_resolve(name, folder, False) for name, folder in zip(args, folders, strict=False))
        if event == "shutil.move" and target.is_dir() and not self._changes.has_renamed(source, target):
            target = target.resolve() / source.name
        if self._is_outside(target) and threading.current_thread().name == THREAD_NAME:
            self._changes.prepare_rename(source, target)

    def _prepare_change(self, event: str, path: Path, flags: int) -> None:
        if not self._is_outside(path) or path.is_char_device():
            return
        if threading.current_thread().name == THREAD_NAME:  # a dataset's threads may fill a large cache
            self._changes.add(path)
        if event == "sqlite3.connect":  # it may only read a large dataset
            return
        if event in LINKS or flags & os.O_EXCL:
            self._changes.prepare_creation(path)
        if event in REMOVALS:
            self._changes.prepare_removal(path)
        self._first_run.keep_file(path)
        if NUMBERED_CHECKPOINT.search(path.name):
            self._logs.add_checkpoint(path)
        if flags:
            self._prepare_write(path, flags)

    def _prepare_write(self, path: Path, flags: int) -> None:
        self.written.add(path)
        if not path.exists():
            self._new.add(path)
        if flags & os.O_TRUNC or path in self._new:
            self._owned.add(path)
        if flags & os.O_APPEND:
            self._add_log(path, flags)


def _list_shared(work: Work, code: Path) -> Iterator[Path]:
    """Yield Muster's own folders. A host unpacks the job's code and data in its rank's scratch folder."""
    scratch = Path.cwd()
    yield from (each for each in scratch.iterdir() if each != code) if code.parent == scratch else [scratch]
    yield find_cache_root()
    if work.storage.startswith("/"):
        yield Path(work.storage)


def _resolve(name: Any, folder: int, follows_link: bool) -> Path:
    if isinstance(name, int):  # as in `os.fdopen(os.open(...), "a")`
        return Path(f"/proc/self/fd/{name}").resolve()
    path = Path(f"/proc/self/fd/{folder}" if folder >= 0 else ".", os.fsdecode(name))
    return path.resolve() if follows_link else path.parent.resolve() / path.name


def _is_log(file: Descriptor) -> bool:
    """Return whether a file only grows at its end, unlike a database or an array."""
    if file.flags & os.O_APPEND:
        return True
    if file.position < file.path.stat().st_size:
        return False
    if file.flags & os.O_ACCMODE == os.O_WRONLY:
        return True
    if sample := os.pread(file.number, TEXT_SAMPLE_BYTES, 0):
        return b"\0" not in sample
    return any(each.fileno() == file.number for each in OPEN_STREAMS.list_recorded())  # unlike a new database
