"""The complete checkpoints that a job's own runs of MindFormers have saved.

The output folder cannot tell which those are: it may have another run's checkpoints and half-written ones, and
MindFormers may delete its only checkpoint before it writes the next. So an audit hook notices the moment at which
MindFormers declares a checkpoint complete, and hard-links its files into a folder of the job.
"""

import contextlib
import errno
import fcntl
import json
import os
import shutil
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workers.common.jobfolder.mindformers import COMMON_FILE, META_FILE, TRACKER_FILE
from workers.snapshot.files import FileTracker
from workers.snapshot.keeping import resolve_target
from workers.snapshot.saves import MINDSPORE_SUFFIXES

UNIFIED_FILE = "hyper_param.safetensors"
"""Without `use_parallel`, MindFormers resumes from legacy safetensors only in a folder that has a file of this name."""


@dataclass(frozen=True, order=True, slots=True)
class Saved:
    """A checkpoint in the job's folder, whose name is STEP-RANKS-GENERATION."""

    step: int
    ranks: int
    path: Path


def list_saved(folder: Path) -> list[Saved]:
    """Return the complete and incomplete checkpoints, oldest first."""
    names = {path: path.name.split("-") for path in folder.glob("[0-9]*-*-*")}
    return sorted(Saved(int(step), int(ranks), path) for path, (step, ranks, _) in names.items())


def find_newest(folder: Path, *, is_legacy: bool) -> Saved | None:
    """Return the newest complete checkpoint. Each rank links its own part of a legacy one, and rank 0 all of others."""
    for saved in reversed(list_saved(folder)):
        if len(list(saved.path.glob("*.done"))) == (saved.ranks if is_legacy else 1):
            return saved
    return None


@dataclass(slots=True)
class Linker:
    """Links the checkpoints that one rank completes."""

    folder: Path
    files: FileTracker
    rank: int
    ranks: int
    generation: int
    steps_total: int
    sink_size: int = 1
    is_parallel: bool = True
    linked_step: int = 0
    previous_step: int = 0
    """The step of the checkpoint before, which every rank has completed by now."""
    awaits_lock: bool = False
    """Whether the job's previous run, which may still be exiting, has locked the checkpoint folder."""
    _iteration: Path | None = None
    _lock: Path | None = None

    def lock_save_path(self) -> str:
        """Lock the checkpoint folder until this process exits. Return the other job that has locked it, or "".

        Two jobs would write files of the same names. The lock is beside the folder, because MindFormers tries to resume
        from one that is not empty. Without write access or file locks, nothing is detected.
        """
        job = self.folder.name
        self.awaits_lock = False
        save_path = self.folder.parents[1].resolve()
        if save_path.is_relative_to(self.files.workdir.resolve()):  # no other job uses the working directory
            return ""
        path = save_path.parent / f".{save_path.name}.muster-lock"
        with self.files.suspended(), contextlib.suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
            try:
                fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)  # unlike `flock`, data workers do not inherit it
            except OSError as error:
                owner = path.read_text() if error.errno in (errno.EACCES, errno.EAGAIN) else ""
                os.close(descriptor)
                self.awaits_lock = owner == job
                return "" if self.awaits_lock else owner
            os.ftruncate(descriptor, os.write(descriptor, job.encode()))
            self._lock = path
        return ""

    def observe_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle an audit event; see `sys.addaudithook`."""
        if event == "open" and str(args[0]).endswith(TRACKER_FILE) and args[2] & os.O_WRONLY and self._iteration:
            step = int(self._iteration.name.removeprefix("iteration_"))
            self._link(step, {path.name: path for path in self._iteration.iterdir()})
            self._iteration = None
        elif event == "os.rename":
            self._observe_rename(args[0], Path(resolve_target(args[1], args[3])))
        elif event == "os.remove" and str(args[0]).endswith(MINDSPORE_SUFFIXES):
            with contextlib.suppress(OSError):  # MindSpore makes a file write-only to delete it, and so its link too
                path = Path(resolve_target(args[0], args[1]))
                path.chmod(path.stat().st_mode | stat.S_IRUSR)

    def _observe_rename(self, source: str, target: Path) -> None:
        if target.name == COMMON_FILE and target.parent.name.startswith("iteration_"):
            self._iteration = target.parent
        elif target.name == META_FILE and target.parent.name == f"rank_{self.rank}":
            meta = json.loads(Path(source).read_text())
            file = target.with_name(meta["last_ckpt_file"])
            step = (meta["last_epoch"] - 1) * self.sink_size + meta["last_step"]  # each sink counts as an epoch
            is_unified = file.suffix == ".safetensors" and not self.is_parallel
            if file.exists():  # an asynchronous save may still be under way
                self._link(step, {UNIFIED_FILE if is_unified else f"{target.parent.name}/{file.name}": file})

    def _link(self, step: int, paths: dict[str, Path]) -> None:
        if not self.linked_step < step < self.steps_total:  # `Model.train` refuses to resume with no step left
            return
        saved = self.folder / f"{step}-{self.ranks}-{self.generation}"
        with self.files.suspended():
            for name, path in paths.items():
                (saved / name).parent.mkdir(parents=True, exist_ok=True)
                try:
                    os.link(path, saved / name)
                except OSError:  # a file system without hard links
                    shutil.copyfile(path, saved / name)
            (saved / f"{self.rank}.done").touch()
        self.delete_before(self.linked_step)  # limits the links on a node that does not see the other nodes' parts
        self.previous_step = self.linked_step
        self.linked_step = step

    def delete_before(self, step: int) -> None:
        """Delete the links of earlier checkpoints."""
        with self.files.suspended():
            for saved in list_saved(self.folder):
                if saved.step < step:
                    shutil.rmtree(saved.path, ignore_errors=True)

    def delete_all(self) -> None:
        """Delete the job's folder and lock, and the folder's parent unless another job uses that."""
        shutil.rmtree(self.folder, ignore_errors=True)
        with contextlib.suppress(OSError):
            if self._lock is not None:
                self._lock.unlink()
        with contextlib.suppress(OSError):
            self.folder.parent.rmdir()
