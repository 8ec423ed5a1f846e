"""The files of an own loop: their state at each checkpoint, a private view for a fast-forward, and their rollback.

A fast-forward writes meaningless tensors, so its files are discarded. The real files then return to their state at the
checkpoint, and what the killed attempt wrote afterwards stays in `KEPT_FOLDER`.
"""

import atexit
import contextlib
import filecmp
import functools
import gzip
import os
import re
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from workers.common.messages.compact import compact
from workers.data.cache import find_cache_root, locked
from workers.data.descriptors import list_child_writers, list_own_writers
from workers.overlay import databases
from workers.overlay.handles import Handles
from workers.overlay.journal import Event
from workers.overlay.publishing import replace_entry
from workers.overlay.upper import ABSENT, CLOSED, is_merged, read_marker
from workers.overlay.view import Overlay
from workers.script.fast_forward.changes import Change, ChangeJournal, describe_entry, is_missing, select_first
from workers.script.fast_forward.observer import Observer, finish_async_saves
from workers.script.fast_forward.outside_calls import TENSOR_SUFFIXES
from workers.snapshot.continuing import continue_archive, locate_stream
from workers.snapshot.files import MAX_COPY_BYTES, FileTracker, Version, read_stamp
from workers.snapshot.keeping import KEPT_FOLDER, KEPT_SUFFIX, ROLLBACKS
from workers.snapshot.nodes import is_open
from workers.snapshot.saves import SaveJournal
from workers.snapshot.streams import OPEN_STREAMS, find_streams

EVENT_FILE = re.compile(r"tfevents\.[^/]*$")
"""Its name has the time and the host."""
SUMMARY_PREFIX = "events.out.events.summary."
"""A child process of `SummaryRecord` writes such a file through a buffer, so it cannot be cut between two records."""
RUN_FOLDERS = frozenset({"wandb", "swanlog", "mlruns", "rewritten_network"})
"""Trackers and `auto_mixed_precision` write there under a new id in each run of a script."""
COMPRESSED_SUFFIXES = ".bz2", ".xz", ".lzma", ".zip"
"""An open file of these formats continues only if the fast-forward has written the same bytes."""


class FileState(msgspec.Struct, frozen=True):
    """The paths that one rank's loop had changed at a checkpoint."""

    versions: tuple[Version, ...] = ()


class LoopFiles:
    """One rank's files. `scratch` is a private folder, and `shared` are Muster's own folders.

    The job's folder in the storage and the data cache are always among them.
    """

    def __init__(self, files: FileTracker, scratch: Path, shared: Sequence[Path]) -> None:
        self._files = files
        self._scratch = scratch.resolve()
        self._shared = [each.resolve() for each in (scratch, files.store.parent, find_cache_root(), *shared)]
        self._journal = ChangeJournal(files, self._shared)
        self._journal_path = self._journal.path
        self._observer = Observer(files, self._journal)
        self._view: Overlay | None = None
        self._handles: Handles | None = None
        self._own: list[Change] = []
        self._all: list[Change] = []
        """The changes of the earlier attempts, on this rank and on all ranks."""
        self._start_files: dict[Path, Version] = {}
        """The private entries at the first step."""
        self._own_resume = ""
        self._problem = ""
        self._has_captured = False

    def install(self) -> None:
        """Start recording. Call before the script starts."""
        with self._files.suspended():
            self._own = self._journal.read(self._journal_path)
            self._all = self._journal.read_all()
            self._files.set_loop_outputs(change.before.path for change in self._all if change.is_training)
        sys.addaudithook(self._observer.observe_event)
        atexit.register(self._follow_children)  # before the script's handlers, so that it runs after them

    @property
    def has_outside_calls(self) -> bool:
        """Whether the script has opened a connection or a database, or started a program."""
        return self._observer.calls.has_calls

    @property
    def own_resume(self) -> str:
        """An earlier attempt's output that the script has read before its first step, or ""."""
        if self._journal.is_training:
            return self._own_resume
        if self._view is None:
            return self._files.stale_read or self._files.loop_read
        outputs = {change.before.path for change in self._all if change.is_training}.union(self._files.earlier_files)
        with self._files.suspended():
            read = self._view.read_journal().entries[Event.READ]
        return next((self._name(path) for path in read if path in outputs), "")

    def begin_training(self) -> None:
        """End the script's start. A view shows the files as they were at this point from now on."""
        if self._journal.is_training:
            return
        self._own_resume = self.own_resume
        self._files.set_loop_outputs(())
        with self._files.suspended():
            finish_async_saves()
            with contextlib.suppress(OSError):  # `capture` reports a full disk
                self._journal.begin_training()
            self._observer.calls.is_training = True
            if self._view is not None:
                self._start_files = {place: describe_entry(str(place)) for place in _list_private(self._view)}
                self._show_earlier(self._view, [change for change in self._own if change.is_training])

    def end_recording(self) -> None:
        """Leave the files to the tracker's own rules. A view that is still active publishes nothing."""
        self._observer.is_active = False
        self._files.set_loop_outputs(())
        if self._files.call < 0:
            self._files.untrack_all()

    def capture(self) -> FileState:
        """Retain the current version of each path that the loop has changed. Raises OSError."""
        with self._files.suspended():
            opened = self._flush()
            self._follow_children()
            for path in opened:
                self._journal.add_open(path)
            # A spare process needs the first checkpoint's versions, however long it takes.
            retained = {each.path: each for each in self._files.capture((), is_permanent=not self._has_captured)}
            self._has_captured = True
            entries = map(describe_entry, list(self._journal.trained))
            versions = tuple(retained.get(each.path, each) if each.size >= 0 else each for each in entries)
        if large := [each.path for each in versions if each.path in opened and each.size > MAX_COPY_BYTES]:
            self._problem = compact("heard_resume_file_lost", self._name(large[0]))
        if database := self._find_open_transaction():
            self._problem = compact("heard_resume_open_transaction", self._name(database))
        return FileState(versions)

    def _find_open_transaction(self) -> str:
        """Return a database with uncommitted changes, which could not move from its private copy to the real file."""
        with self._files.suspended():
            for writer in list_own_writers() if self._observer.databases else ():
                database = str(databases.find_main_file(writer.path))
                if database in self._observer.databases and databases.has_write_lock(writer.number):
                    return database
        return ""

    def _flush(self) -> set[str]:
        """Complete the pending writes, and return the files that the script holds open."""
        finish_async_saves()
        self._journal.add_child_changes()
        for stream in (*self._find_gzip_streams(), *OPEN_STREAMS.list_recorded()):
            with contextlib.suppress(ValueError, BrokenPipeError):  # closed by another thread or process
                stream.flush()
        writers = [*list_own_writers(), *(list_child_writers() if self.has_outside_calls else ())]  # such as `tee`
        paths = (str(self._find_origin(each.path)) for each in writers if not each.path.name.startswith(SUMMARY_PREFIX))
        known = self._journal.start.keys() | self._journal.trained.keys()
        workdir = f"{self._files.workdir}/"
        opened = (path for path in paths if path in known or path.startswith(workdir))
        return {path for path in opened if str(databases.find_main_file(Path(path))) not in self._observer.databases}

    def _find_gzip_streams(self) -> list[Any]:
        """Return the open gzip files, after the text streams that wrap them."""
        if not any(locate_stream(each).suffix in (".gz", ".tgz") for each in OPEN_STREAMS.list_recorded()):
            return []
        found = find_streams(value for frame, _ in traceback.walk_stack(None) for value in frame.f_locals.values())
        streams = [each for each in found if isinstance(getattr(each, "buffer", each), gzip.GzipFile)]
        writable = (each for each in streams if is_open(each) and each.writable())
        return sorted(writable, key=lambda each: isinstance(each, gzip.GzipFile))

    def find_problem(self) -> str:
        """Return why a fast-forward would be wrong or do harm, or ""."""
        return self._observer.calls.problem or self._problem

    def enter_view(self, saved: FileState, *, hides_outputs: bool, refuse: Callable[[str], NoReturn]) -> None:
        """Keep all changes private. `refuse` is called before a file would leave the view. Raises UnfitNode."""
        with self._files.suspended():
            self._scratch.mkdir(parents=True, exist_ok=True)
            view = Overlay(Path(tempfile.mkdtemp(prefix="view-", dir=self._scratch)) / "view", self._shared)
            workdir = self._files.workdir
            outside = {Path(each.before.path) for each in self._all if not each.before.path.startswith(f"{workdir}/")}
            for path in (workdir, *sorted(outside)):
                view.upper.cover(path)
            if hides_outputs:
                self._show_earlier(view, self._own)
            self._journal.path = view.folder / "changes"
            with self._files.view_lock:
                view.enter()
                self._files.is_private = True
        self._view = view
        pid = os.getpid()

        def stop_call(problem: str) -> None:
            if self._files.is_private and os.getpid() == pid:
                refuse(problem)
            if view.is_private:  # in a forked process, which cannot end the attempt
                raise PermissionError(problem)

        self._observer.on_problem = stop_call
        self._observer.on_chdir = self._use_real_folder
        self._observer.on_change = self._keep_private

    def _keep_private(self, name: str) -> None:
        """Cover a path in Muster's own folders that no earlier attempt has changed, such as ../run2."""
        path = Path(name)
        is_shared = not path.is_relative_to(self._scratch) and any(path.is_relative_to(each) for each in self._shared)
        if self._view is not None and is_shared and not os.path.lexists(self._view.upper.locate(path)):
            self._view.upper.cover(path)

    def _show_earlier(self, view: Overlay, changes: Iterable[Change]) -> None:
        """Undo this rank's changes in the view. Those of other ranks stay visible, because it may read their files."""
        merge_folder = functools.cache(view.upper.merge_folder)  # a folder may have many thousand images
        for name, before in sorted(select_first(changes).items()):
            if is_missing(before) and merge_folder(Path(name).parent):
                try:
                    os.symlink(ABSENT, f"{view.upper.root}{name}")
                except FileExistsError:
                    view.upper.mark(Path(name), ABSENT)
            elif before.is_folder:
                view.upper.merge_folder(Path(name))
            elif before.retained and (place := view.upper.reserve(Path(name))):
                with contextlib.suppress(OSError):  # `find_mismatch` reports a lost version
                    shutil.copy(self._files.store / before.retained, place)

    def _use_real_folder(self, name: str) -> None:
        """Enter a real folder instead of its private stand-in, where forked workers would stay after the view ends."""
        if self._view is None:
            return
        for folder in (*reversed(Path(name).parents), Path(name)):
            place = self._view.upper.locate(folder)
            if not place.is_symlink() and place.is_dir() and not is_merged(place) and _locate_real(folder).is_dir():
                place.chmod(CLOSED)

    def find_mismatch(self, saved: FileState) -> str:
        """Return why the real files cannot continue from the checkpoint, or ""."""
        assert self._view is not None, "the fast-forward is in its view"
        with self._files.suspended():
            opened = self._flush()
            if other := self._find_other_path():
                return compact("heard_resume_other_path", self._name(other))
            self._claim_outputs()
            later, current = self._plan_rollback(saved)
            needed = [each for each in later if each.retained or each.size > MAX_COPY_BYTES]
            lost = self._find_lost([*needed, *current], opened)
        return compact("heard_resume_file_lost", self._name(lost)) if lost else ""

    def _claim_outputs(self) -> None:
        """The first job of a sweep creates the table of results, but a rollback would cut the other jobs' rows."""
        self._files.claim(change.before.path for change in self._all if change.is_owned)
        if any(not change.before.path.startswith(f"{self._files.workdir}/") for change in self._all):
            self._files.disown(self._journal.list_paths_of_other_jobs(self._all[0].time_ns))

    def _find_other_path(self) -> str:
        """Return a path that the recorded run did not write, such as one with a process id in its name."""
        known = {change.before.path for change in self._all}
        changed = self._journal.start.keys() | self._journal.trained.keys()
        # A library may add a cache to a new node. That is no new name for something that the recorded start created.
        created = (each.before.path for each in self._own if not each.is_training and is_missing(each.before))
        renamed_in = {os.path.dirname(path) for path in created if path not in changed}
        for path in sorted(changed - known):
            is_new_run = EVENT_FILE.search(path) or not RUN_FOLDERS.isdisjoint(path.split("/"))
            matters = path in self._journal.trained or os.path.dirname(path) in renamed_in
            if matters and not is_new_run and os.path.lexists(path):
                return path
        return ""

    def _find_lost(self, versions: Sequence[Version], opened: set[str]) -> str:
        for version in versions:
            if version.size < 0 or not self._files.owns(version.path):
                continue
            is_unchanged = read_stamp(str(_locate_real(version.path))) == (version.size, version.mtime_ns)
            if not is_unchanged and not self._files.is_retained(version):
                return version.path
            is_compressed = version.path in opened and version.path.endswith(COMPRESSED_SUFFIXES)
            if is_compressed and not filecmp.cmp(version.path, self._files.store / version.retained, shallow=False):
                return version.path
        return ""

    def _plan_rollback(self, saved: FileState) -> tuple[list[Version], list[Version]]:
        """Return the versions of the paths that were first changed after the checkpoint, and those of the others."""
        current = self._files.relocate(saved.versions)
        paths = {version.path for version in current}
        own = {change.before.path for change in self._own if change.is_training}
        first = select_first(change for change in self._all if change.is_training)
        return [version for path, version in first.items() if path in own and path not in paths], list(current)

    def leave_view(self, saved: FileState, barrier: Callable[[], None]) -> None:
        """Return the real files to the checkpoint, and continue in them. All ranks must call this."""
        view = self._view
        assert view is not None, "the fast-forward is in its view"
        with self._files.suspended():
            opened = self._flush()
            archives = [each for each in self._find_gzip_streams() if isinstance(each, gzip.GzipFile)]
            self._claim_outputs()
            later, current = self._plan_rollback(saved)
            barrier()  # no rank may lose a file that its fast-forward still reads
            with self._files.view_lock:  # an upload must not store half of a rollback
                view.leave()
                self._files.is_private = False
                self._view = None
                self._files.is_rolling_back = True
                self._roll_back(later, current, barrier)
                self._files.is_rolling_back = False
            summaries = self._copy_summaries(view)
            targets = self._match_event_files(opened, current) | summaries
            self._publish_start(view, {each.path for each in (*later, *current)} | set(map(str, targets)))
            self._handles = Handles(view, lambda path: targets.get(path, path))
            self._handles.follow_from({view.upper.locate(path): targets[path].stat().st_size for path in summaries})
            for archive in archives:
                continue_archive(archive)
            self._journal.continue_in(self._journal_path, (version.path for version in current))
            self._has_captured = True
            in_use = {each.path for each in list_child_writers()}
            for place in _list_private(view):
                if place not in in_use and not place.is_dir():
                    place.unlink()
            barrier()

    def _roll_back(self, later: list[Version], current: list[Version], barrier: Callable[[], None]) -> None:
        """Ranks may write the same path, and one of them only after the checkpoint. The others' version comes last."""
        lock = self._files.store / "rollback-lock"
        first = select_first(change for change in self._all if change.is_training)
        created = {path for path, version in first.items() if is_missing(version)}
        kept = self._files.workdir / KEPT_FOLDER / f"{ROLLBACKS}{self._files.rank}-{os.urandom(4).hex()}"
        # `CheckpointKeeper` keeps these, and releases them earlier. It does not know a checkpoint that `cp` has made.
        guarded = {save.name for save in SaveJournal(self._files.store, 0, 0).read_all()}
        with locked(lock):
            for version in (*later, *current):
                if self._name(version.path) not in guarded:
                    self._keep_result(version, kept)
            self._restore(later)
        barrier()
        folders = created - {version.path for version in current if version.is_folder}
        for path in sorted(filter(self._files.owns, folders), reverse=True):
            with contextlib.suppress(OSError):  # a file, or a folder that has entries
                os.rmdir(path)
        barrier()
        with locked(lock):
            self._restore(current)
        barrier()

    def _keep_result(self, version: Version, kept: Path) -> None:
        """Keep a file that is ahead of its version."""
        now = describe_entry(version.path)
        is_ahead = now.size >= 0 and (now.size, now.mtime_ns) != (version.size, version.mtime_ns)
        if is_ahead and self._files.owns(version.path):
            target = kept / (self._name(version.path).lstrip("/") + KEPT_SUFFIX)
            target.parent.mkdir(parents=True, exist_ok=True)
            (shutil.move if version.size < 0 else shutil.copy2)(version.path, target)

    def _restore(self, versions: list[Version]) -> None:
        for version in sorted(versions, key=lambda each: each.path):
            path = Path(version.path)
            if not self._files.owns(version.path):
                continue
            if path.is_symlink() or (version.size < 0 and path.is_file()):
                path.unlink()
            if version.is_folder:
                path.mkdir(parents=True, exist_ok=True)
            elif version.link_target and not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.symlink_to(version.link_target)
        self._files.restore([version for version in versions if version.retained], ())

    def _match_event_files(self, opened: set[str], current: list[Version]) -> dict[Path, Path]:
        """Return the recorded event file in which each open one with a new name continues."""
        recorded = [version.path for version in current if version.size >= 0 and EVENT_FILE.search(version.path)]
        targets = {}
        for path in sorted(filter(EVENT_FILE.search, opened - set(recorded))):
            beside = [each for each in recorded if Path(each).parent == Path(path).parent and each not in opened]
            if beside:
                targets[Path(path)] = Path(max(beside))
                recorded.remove(max(beside))
        return targets

    def _copy_summaries(self, view: Overlay) -> dict[Path, Path]:
        """Let each open file of `SummaryRecord` continue in a real copy, beside the earlier attempts' files."""
        targets = {}
        for place in {each.path for each in list_child_writers() if each.path.name.startswith(SUMMARY_PREFIX)}:
            path = self._find_origin(place, view)
            target = path
            while target.exists():  # MindInsight orders the files by the time in their names
                time, _, rest = target.name.removeprefix(SUMMARY_PREFIX).partition(".")
                target = path.with_name(f"{SUMMARY_PREFIX}{int(time) + 1}.{rest}")
            target.parent.mkdir(parents=True, exist_ok=True)
            targets[path] = Path(shutil.copy2(place, target))
        return targets

    def _publish_start(self, view: Overlay, decided: set[str]) -> None:
        """Add what the real files lack: the start's unchanged files, and the files that are open."""
        writers = {each.path for each in (*list_own_writers(), *list_child_writers())}
        for place in _list_private(view):
            path = self._find_origin(place, view)
            if str(path) in decided or os.path.lexists(path) or "__pycache__" in path.parts:
                continue
            is_unchanged = self._start_files.get(place) == describe_entry(str(place))
            is_log = place in writers and not path.name.endswith(TENSOR_SUFFIXES)
            if place.is_dir() and not place.is_symlink():
                path.mkdir(parents=True, exist_ok=True)
            elif is_log:
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(place, path)
            elif is_unchanged:
                replace_entry(place, path)

    def _follow_children(self) -> None:
        if self._handles is not None:
            with self._files.suspended():
                self._handles.follow_children()

    def _find_origin(self, place: Path, view: Overlay | None = None) -> Path:
        view = view or self._view
        return (view.upper.find_origin(place) if view else None) or place

    def _name(self, path: str) -> str:
        return path.removeprefix(f"{self._files.workdir}/")


def _locate_real(path: str | Path) -> Path:
    """The view leaves this path to the kernel."""
    return Path(f"/proc/self/root{path}")


def _list_private(view: Overlay) -> Iterator[Path]:
    """Yield the private entries of the upper layer, each folder before its entries."""
    for folder, folders, names in os.walk(view.upper.root):
        places = (Path(folder, name) for name in (*folders, *names))
        yield from (place for place in places if not read_marker(place) and not is_merged(place))
