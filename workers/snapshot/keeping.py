"""Copy-on-write protection of a script's own checkpoints from a restart that is still behind them.

An audit hook runs before the script deletes, renames or overwrites a checkpoint of an earlier run, and links or copies
it into `KEPT_FOLDER`. That copy is deleted once the script has saved a checkpoint of the same or a later step.

Another file prefix for the restart would protect only `ModelCheckpoint`, and refusing a deletion would fail the script.
Linking every file at each restart would double the downloads from S3.
"""

import contextlib
import filecmp
import os
import shutil
import signal
import stat
import threading
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from workers.common.messages.reason import Reason
from workers.snapshot.files import FileTracker, read_stamp
from workers.snapshot.saves import CHECKPOINT_SUFFIXES, MINDSPORE_SUFFIXES, SavedFile, SaveJournal

KEPT_FOLDER = ".muster-kept"
KEPT_SUFFIX = ".kept"
"""Hides a kept file from a script that searches its folder recursively, to load or delete checkpoints."""
ROLLBACKS = "rollback-"
"""The prefix of the folders in `KEPT_FOLDER` with the other results that the resume of an own loop has rolled back."""
PASSING_RUNS = 2
"""A run that is killed during a save leaves a partial file, so one run's last save replaces no earlier one."""
FILES_PER_SAVE = 16
"""A release visits every guarded file, so a script that writes many small files pays for only this many per save."""
COMMAND_EVENTS = frozenset({"os.system", "os.exec", "os.posix_spawn", "subprocess.Popen"})
"""Another program may delete any file."""
SUCCESSOR_CHECK_SECONDS = 2.0
"""Far less than the silence after which a run is replaced, so a run that wakes checks before its first write."""
EVENTS = COMMAND_EVENTS | {"open", "os.remove", "os.rename", "os.truncate"}


class RunPosition(Protocol):
    """The run's position, which changes as it trains."""

    step: int
    entered: int
    has_hooks: bool
    has_begun_training: bool

    @property
    def saves_within_step(self) -> bool:
        """Whether a save includes a step that `step` does not count yet."""


class CheckpointKeeper:
    """One rank's guard of all ranks' checkpoints. `run` identifies the run."""

    def __init__(
        self,
        files: FileTracker,
        run: SavedFile,
        progress: RunPosition,
        warn: Callable[[Reason], None],
        read_reached_step: Callable[[], int],
        remote_ranks: Collection[int] = (),
    ) -> None:
        self.remote_ranks = remote_ranks
        """The ranks that save to another node's copy of the working directory."""
        self._files = files
        self._workdir = files.workdir
        self._run = run
        self._progress = progress
        self._warn = warn
        self._journal = SaveJournal(files.store, run.generation, run.rank)
        self._latest_generation = max(run.generation, self._journal.find_latest_generation())
        self._checked_at = time.monotonic()
        self._lock = threading.RLock()
        self._thread = threading.local()
        os.register_at_fork(after_in_child=self._replace_lock)
        earlier = self._read_earlier_saves(read_reached_step)
        self._resumable = {str(self._workdir / save.name): save for save in _select_trained(earlier)}
        self.has_earlier_checkpoints = bool(self._resumable)
        """Whether an earlier run has saved a checkpoint during training."""
        has_weights = any(path.endswith(MINDSPORE_SUFFIXES) for path in self._resumable)
        self._releasing_suffixes = MINDSPORE_SUFFIXES if has_weights else CHECKPOINT_SUFFIXES
        """A file of metrics or optimizer state does not replace the weights."""
        self._ahead = self._find_existing(earlier)
        """The earlier runs' files that this run has not passed."""
        latest = {str(self._workdir / save.name): save for save in self._ahead}
        self._guarded = {path: (save, stamp) for path, save in latest.items() if (stamp := read_stamp(path))}
        """Those that are still in their place, with their size and modification time."""
        self._last_save: SavedFile | None = None
        self._unfinished: list[SavedFile] = []
        self._unreleased: list[SavedFile] = []
        self._has_stepped = False
        self.loaded: SavedFile | None = None
        """The latest checkpoint of an earlier run that the script has read before its first step."""
        with contextlib.suppress(OSError):
            self._drop(_select_superseded(self._ahead))

    def _replace_lock(self) -> None:
        self._lock = threading.RLock()  # another thread may have held it during the fork

    def _read_earlier_saves(self, read_reached_step: Callable[[], int]) -> list[SavedFile]:
        saves = [save for save in self._journal.read_all() if save.generation != self._run.generation]
        if saves:
            return saves
        # Release 0.6.0 recorded the files without their steps, so each may be of the job's furthest step.
        names = [self._name(path) for path in self._files.earlier_files if path.endswith(CHECKPOINT_SUFFIXES)]
        step = read_reached_step() if names else 0
        saves = [replace(self._run, name=name, generation=0, step=step) for name in names]
        with contextlib.suppress(OSError):  # a full disk must not fail the script
            for save in saves:
                SaveJournal(self._files.store, 0, save.rank).append(save)
        return saves

    def _find_existing(self, saves: Sequence[SavedFile]) -> list[SavedFile]:
        """Return the saves whose files exist in either place, and the JSON files beside them, which describe them."""
        versions = {(save.generation, save.name): save for save in saves if save.name}
        latest = {save.name: save for save in versions.values()}
        found = []
        folders: dict[tuple[int, Path], SavedFile] = {}
        for save in sorted(versions.values(), key=lambda save: (save.generation, save.step, save.ordinal)):
            places = [self._locate_kept(save), *([self._workdir / save.name] if latest[save.name] is save else ())]
            if any(map(os.path.isfile, places)):
                found.append(save)
                folders |= {(save.generation, place.parent): save for place in places}
        for (_, folder), save in folders.items():
            with contextlib.suppress(OSError):
                names = [each.name.removesuffix(KEPT_SUFFIX) for each in folder.iterdir()]
                beside = [Path(save.name).with_name(name) for name in names if name.endswith(".json")]
                found += [replace(save, name=str(path)) for path in beside]
        return sorted(dict.fromkeys(found), key=lambda save: save.generation)

    def has_saved(self) -> bool:
        """Return whether this run has saved a checkpoint during training, on any rank."""
        return any(save.generation == self._run.generation for save in _select_trained(self._journal.read_all()))

    def observe_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle an audit event; see `sys.addaudithook`."""
        if event not in EVENTS or self._files.is_private or getattr(self._thread, "is_busy", False):
            return
        if event == "open" and not args[2] & (os.O_WRONLY | os.O_RDWR):
            if self._resumable and not self._has_stepped and not self._files.is_suspended:
                self._record_read(args[0])
            return
        is_script = not self._files.is_suspended  # a rollback's deletions are guarded too, but it saves nothing
        # An error here would fail the script's own call, which reports a bad path or a full disk by itself.
        with self._working(), contextlib.suppress(OSError, ValueError):
            self._exit_if_replaced()
            if event in COMMAND_EVENTS:
                self._link_all()
            elif event == "os.remove":
                self._keep(resolve_target(args[0], args[1]))
            elif event == "os.rename":
                self._observe_rename(
                    resolve_target(args[0], args[2]), resolve_target(args[1], args[3]), is_script=is_script
                )
            else:
                path = resolve_target(args[0], follows_link=True)
                self._keep(path, needs_copy=True)
                if is_script:
                    self._record_save(path)

    def _exit_if_replaced(self) -> None:
        """Kill a process that was suspended while a later run trained, before it overwrites that run's files."""
        now = time.monotonic()
        if now - self._checked_at < SUCCESSOR_CHECK_SECONDS:
            return
        if self._journal.find_latest_generation() > self._latest_generation:
            signal.raise_signal(signal.SIGKILL)  # the script could catch an exception, and save in its handler
        self._checked_at = now

    @contextlib.contextmanager
    def _working(self) -> Iterator[None]:
        """Hide this thread's file accesses from both audit hooks."""
        self._thread.is_busy = True
        try:
            with self._lock, self._files.suspended():
                yield
        finally:
            self._thread.is_busy = False

    def _record_read(self, target: Any) -> None:
        if not isinstance(target, str | bytes | os.PathLike) or not os.fsdecode(target).endswith(CHECKPOINT_SUFFIXES):
            return
        with contextlib.suppress(OSError, ValueError):
            path = resolve_target(target, follows_link=True)
            save = self._resumable.get(path)
            if save is not None and (self.loaded is None or self.loaded.is_passed_by(save)):
                self.loaded = save

    def _observe_rename(self, source: str, target: str, *, is_script: bool) -> None:
        is_folder = bool(source) and Path(source).is_dir()
        moved = [path for path in self._guarded if path.startswith(f"{source}/")] if is_folder else [source]
        for path in (*moved, target):
            self._keep(path)
        if is_script and is_folder:
            for file in sorted(Path(source).rglob("*")):
                self._record_save(str(target / file.relative_to(source)))
        elif is_script:
            self._record_save(target)

    def _record_save(self, path: str) -> None:
        if not path.endswith(CHECKPOINT_SUFFIXES):
            return
        save = self._describe_save(self._name(path))
        if not save.step:  # without steps, only the next save shows that the previous one is complete
            self._release(self._journal.read_new())
        self._last_save = save
        self._journal.append(save)

    def _describe_save(self, name: str) -> SavedFile:
        """Return the entry of a save at the run's current position."""
        step = self._count_steps(is_in_step=self._progress.saves_within_step)
        before = [each.ordinal for each in (self._last_save, self.loaded) if each is not None and each.step == step]
        return replace(self._run, name=name, step=step, ordinal=max(before, default=0) + 1)

    def _warn_if_ahead(self, save: SavedFile, why: Reason) -> None:
        """Warn of a file, unless the run has loaded it to train on, or has passed it and only not yet released it."""
        is_loaded = self.loaded is not None and self._progress.has_hooks and save.is_passed_by(self.loaded)
        if not (is_loaded or save.is_passed_by(self._describe_save(save.name))):
            self._warn(why)

    def _count_steps(self, *, is_in_step: bool = False) -> int:
        """Return the steps that the current weights have had, including those of a checkpoint that the script read.

        Printed steps are taken as they are, because the script may have read the checkpoint only to evaluate it.
        """
        progress = self._progress
        if not progress.has_begun_training:
            return 0
        first = max(progress.entered, self.loaded.step if self.loaded and progress.has_hooks else 0)
        return first + progress.step - progress.entered + is_in_step

    def _name(self, path: str) -> str:
        return path.removeprefix(f"{self._workdir}/")

    def _locate_kept(self, save: SavedFile) -> Path:
        return self._workdir / KEPT_FOLDER / f"generation-{save.generation}" / (save.name.lstrip("/") + KEPT_SUFFIX)

    def _keep(self, path: str, *, needs_copy: bool = False) -> None:
        """Keep a guarded file that is about to change. A hard link does not survive a write in place."""
        self._resumable.pop(path, None)
        if path not in self._guarded:
            return
        save, stamp = self._guarded[path]
        kept = self._locate_kept(save)
        if read_stamp(path) != stamp:
            return
        del self._guarded[path]
        try:
            _preserve(Path(path), kept, needs_copy=needs_copy)
        except OSError as error:
            if not kept.exists() or needs_copy:  # another rank may have been faster
                self._warn_if_ahead(save, Reason.of("own_checkpoint_not_kept", path=save.name, why=error))
            return
        if path.endswith(CHECKPOINT_SUFFIXES) and not self._files.is_rolling_back:
            self._warn_if_ahead(save, Reason.of("own_checkpoint_kept", path=save.name, kept=self._name(str(kept))))

    def _link_all(self) -> None:
        for path, (save, stamp) in self._guarded.items():
            kept = self._locate_kept(save)
            if not kept.exists() and read_stamp(path) == stamp:
                with contextlib.suppress(OSError):  # another file system; `_report_lost` says if the file is lost
                    kept.parent.mkdir(parents=True, exist_ok=True)
                    os.link(path, kept)

    def observe_step(self) -> None:
        """Release the files that the run has passed. Call this after each step."""
        if (self._has_stepped and not self._ahead) or self._files.is_private:
            return
        with self._working(), contextlib.suppress(OSError):
            if not self._has_stepped:
                self._has_stepped = True
                if self._progress.has_hooks:  # the run has resumed beyond these files
                    self._drop([save for save in self._ahead if 0 < save.step <= self._progress.entered])
                self._report_lost()
                self._journal.append(replace(self._run, step=0))
            step = self._count_steps()
            saves = [*self._unfinished, *self._journal.read_new()]
            self._unfinished = [save for save in saves if save.step >= step]  # other ranks may still be writing
            self._release([save for save in saves if save.step < step])

    def finish(self) -> None:
        """Release the files that the run has passed, now that the script has succeeded."""
        with self._working(), contextlib.suppress(OSError):
            step = self._count_steps(is_in_step=self._progress.saves_within_step)
            self._report_lost()
            self._drop([save for save in self._ahead if save.step <= step or self._is_duplicate(save)])
            for folder in (self._workdir / KEPT_FOLDER).glob(f"{ROLLBACKS}*"):
                shutil.rmtree(folder, ignore_errors=True)  # other ranks remove it too
            (self._workdir / KEPT_FOLDER).rmdir()

    def _is_duplicate(self, save: SavedFile) -> bool:
        """Return whether the script has written a kept file again, as one that skips finished work does early."""
        paths = (self._locate_kept(save), self._workdir / save.name)
        return all(map(Path.is_file, paths)) and filecmp.cmp(*paths, shallow=False)

    def _release(self, saves: Iterable[SavedFile]) -> None:
        saves = [save for save in saves if save.name.endswith(self._releasing_suffixes)]
        if not saves or not self._ahead:
            return
        self._unreleased += saves
        has_weights = any(save.name.endswith(MINDSPORE_SUFFIXES) for save in saves)
        if has_weights or len(self._unreleased) * FILES_PER_SAVE >= len(self._ahead):
            furthest = max(self._unreleased, key=lambda save: (save.step, save.ordinal))
            self._unreleased.clear()
            self._report_lost()
            self._drop([each for each in self._ahead if each.is_passed_by(furthest) and self._is_local(each)])

    def _is_local(self, save: SavedFile) -> bool:
        """Return whether this node saves the replacement, so that one upload has both it and the release.

        Rank 0 stands in for the ranks that no longer exist.
        """
        return (save.rank if save.rank < self._run.ranks else 0) not in self.remote_ranks

    def _drop(self, passed: Sequence[SavedFile]) -> None:
        dropped = set(passed)
        self._ahead = [save for save in self._ahead if save not in dropped]
        self._guarded = {path: entry for path, entry in self._guarded.items() if entry[0] not in dropped}
        for save in passed:
            kept = self._locate_kept(save)
            kept.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # this ends at the first folder that has other files
                for folder in kept.parents[: len(kept.parents) - len(self._workdir.parents) - 1]:
                    folder.rmdir()

    def _report_lost(self) -> None:
        """Warn of the files that have changed without an audit event."""
        for path, (save, stamp) in list(self._guarded.items()):
            if read_stamp(path) == stamp:
                continue
            del self._guarded[path]
            is_lost = read_stamp(str(self._locate_kept(save))) != stamp
            if is_lost and save.rank == self._run.rank and path.endswith(CHECKPOINT_SUFFIXES):
                why = Reason.of("own_checkpoint_changed_natively")
                self._warn_if_ahead(save, Reason.of("own_checkpoint_not_kept", path=save.name, why=why))


def _select_trained(saves: Sequence[SavedFile]) -> list[SavedFile]:
    """Return the saves that may have trained weights.

    Saves before training are caches or converted weights, but only steps tell which those are. Beside checkpoints in
    MindSpore's formats, other files have caches, metrics or optimizer state.
    """
    counted = {(save.generation, save.rank) for save in saves if not save.name}
    trained = [save for save in saves if save.name and (save.step or (save.generation, save.rank) not in counted)]
    return [save for save in trained if save.name.endswith(MINDSPORE_SUFFIXES)] or trained


def _select_superseded(saves: Sequence[SavedFile]) -> list[SavedFile]:
    """Return the saves that several later runs have passed, but without lasting long enough to release them."""
    furthest: dict[str, dict[tuple[int, int], SavedFile]] = {}
    for save in sorted(saves, key=lambda save: (save.step, save.ordinal)):
        furthest.setdefault(Path(save.name).suffix, {})[save.generation, save.rank] = save

    def count_passing_runs(save: SavedFile) -> int:
        later = (each for each in furthest[Path(save.name).suffix].values() if each.generation > save.generation)
        return len({each.generation for each in later if save.is_passed_by(each)})

    return [save for save in saves if count_passing_runs(save) >= PASSING_RUNS]


def resolve_target(target: Any, folder: int | None = None, *, follows_link: bool = False) -> str:
    """Return the real path of an audit event's argument, which may be relative to a descriptor, or ""."""
    if not isinstance(target, str | bytes | os.PathLike):
        return ""
    path = Path(f"/proc/self/fd/{folder}" if folder is not None and folder >= 0 else "", os.fsdecode(target))
    return os.path.realpath(path) if follows_link else str(Path(os.path.realpath(path.parent), path.name))


def _preserve(path: Path, kept: Path, *, needs_copy: bool) -> None:
    """Link or copy a file to `kept`. Several ranks may do this at once."""
    status = path.stat()
    if not status.st_mode & stat.S_IRUSR:  # MindSpore makes a checkpoint write-only before it deletes it
        path.chmod(status.st_mode | stat.S_IRUSR)
    if kept.exists() and not (needs_copy and kept.samefile(path)):
        return
    kept.parent.mkdir(parents=True, exist_ok=True)
    if not needs_copy:
        with contextlib.suppress(OSError):  # another file system, or one without hard links
            os.link(path, kept)
            return
    partial = kept.with_name(f"{uuid.uuid4().hex}.partial")
    try:
        shutil.copy2(path, partial)
        if read_stamp(str(path)) == (status.st_size, status.st_mtime_ns):  # or a faster rank is already writing
            partial.replace(kept)
    finally:
        partial.unlink(missing_ok=True)
