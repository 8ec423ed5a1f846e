"""The paths outside an elastic script's workspace that its callbacks have changed after their stored state.

Their earlier contents are not stored, so a new leader can only name them. It also lets the callbacks that it runs again
remove or rename a file, or create a folder, link or exclusive file, a second time.
"""

import functools
import json
import os
import shutil
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from workers.common.storage.checkpoints.lineage import first_run_folder
from workers.common.storage.interface import Storage
from workers.overlay.baseline import Stamp, read_stamp
from workers.overlay.databases import WAL
from workers.snapshot.files import NUMBERED_CHECKPOINT

PREFIX = "changes-"
STAMPS_FILE = "outside-stamps.json"
MAX_PATHS = 1000
"""Each new path rewrites the stored list."""
FOLDER: Stamp = stat.S_IFDIR, 0, 0
Stamps = dict[str, Stamp | None]
"""By path. None stands for a missing entry."""


class OutsideChanges:
    """The paths that one job's leaders have registered. A resumed clone has a copy of its source's list too."""

    def __init__(self, storage: Storage, job: str) -> None:
        self._storage = storage
        self._folder = first_run_folder(job)
        self._key = f"{self._folder}/{PREFIX}{job}"
        self._own: Stamps = {}
        """Each path's stamp before its first change."""
        self._loaded: Stamps = {}
        """Those of earlier leaders. Only another process can have changed the rest before `compare`."""
        self.inherited: Stamps = {}
        self._early: Stamps = {}
        """The stored stamps of what an earlier leader has removed, or created as a folder, after the stored state."""
        self._created: Stamps = {}
        """The files and links that an earlier leader has created after the stored state."""
        self._renames_key = f"{self._folder}/renames-{job}"
        self._renames: list[list[str]] = []
        """The source and target of this job's latest renames, the oldest first."""
        self._renamed: dict[str, str] = {}
        """The source of each target of an earlier leader's rename that has changed after the stored state."""
        self._stored: Stamps = {}

    def load(self) -> None:
        """Read what earlier leaders have registered."""
        keys = [key for key in self._storage.list(self._folder) if key.startswith(f"{self._folder}/{PREFIX}")]
        lists = {key: _decode_stamps(self._storage.read(key)) for key in keys}
        self._loaded = lists.pop(self._key, {})
        self._own = self._loaded
        self.inherited = {name: stamp for each in lists.values() for name, stamp in each.items()}
        self._renames = json.loads(self._storage.read(self._renames_key) or "[]")

    def add(self, path: Path) -> None:
        """Register a path before it changes."""
        if str(path) in self._own or "__pycache__" in path.parts or len(self._own) >= MAX_PATHS:
            return
        own = {name: stamp for name, stamp in self._own.items() if stamp or os.path.lexists(name)}
        own[str(path)] = _read_stamp(str(path))
        self._storage.replace(self._key, [json.dumps(own).encode()])
        self._own = own

    def record_stamps(self, folder: Path) -> None:
        """Write the present stamps to a folder that is stored with the callbacks' state."""
        self._early = {name: stamp for name, stamp in self._early.items() if not (stamp and os.path.lexists(name))}
        stamps = {name: _read_stamp(name) for name in self.inherited | self._own} | self._early
        stamps |= {name: None for name, stamp in self._created.items() if stamp == stamps.get(name)}
        if stamps or (folder / STAMPS_FILE).exists():
            (folder / STAMPS_FILE).write_text(json.dumps(stamps))

    def remove_again(self, folder: Path, added: Iterable[Path]) -> None:
        """Remove what this leader's start has added, if the callbacks had removed it before the stamps in a folder."""
        stored = _read_stored(folder)
        for path in sorted(added, reverse=True):
            if stored.get(str(path), FOLDER) is None:
                with suppress(OSError):  # a folder may have other entries by now
                    path.rmdir() if path.is_dir() else path.unlink()

    def compare(self, folder: Path) -> list[str]:
        """Return the files that differ from the stamps in a folder, and prepare for the callbacks to run again."""
        stored = self._loaded | self.inherited | _read_stored(folder)
        self._stored = stored
        self._undo_renames()
        found = {name: now for name, stamp in stored.items() if (now := _read_stamp(name)) != stamp}
        self._early = {name: stored[name] for name, now in found.items() if now in (None, FOLDER)}
        self._created = {name: now for name, now in found.items() if stored[name] is None and now != FOLDER}
        self._renamed = {target: source for source, target in self._renames if found.get(target)}
        if None in self._early.values():
            self._allow_existing_folders()
        files = (name for name, now in found.items() if FOLDER not in (now, stored[name]))
        names = (name for name in files if found[name] or not NUMBERED_CHECKPOINT.search(name))  # as rotated
        return sorted({main if (main := name.removesuffix(WAL)) in stored else name for name in names})

    def _undo_renames(self) -> None:
        """Move back each entry that existed in the stored state and that an earlier leader has renamed since."""
        for index, (name, _) in enumerate(self._renames):
            if not self._stored.get(name) or os.path.lexists(name):
                continue
            places = {name}
            for source, target in self._renames[index:]:
                if source not in places:
                    continue
                places.add(target)
                if target in self._stored and _read_stamp(target) not in (None, self._stored[target]):
                    with suppress(OSError):  # its folder may be missing too
                        shutil.move(target, name)
                    break

    def has_renamed(self, source: Path, target: Path) -> bool:
        """Return whether an earlier leader has renamed an entry with the source's name to the target."""
        return Path(self._renamed.get(str(target), "")).name == source.name

    def prepare_rename(self, source: Path, target: Path) -> None:
        """Register a rename, and let it succeed if an earlier leader has already made it."""
        pair = [str(source), str(target)]
        if pair in self._renames:
            self.prepare_removal(source)
        else:
            renames = [*self._renames, pair][-MAX_PATHS:]
            self._storage.replace(self._renames_key, [json.dumps(renames).encode()])
            self._renames = renames
        stamp = self._stored.pop(str(source), None)
        if not (self._renamed.pop(str(target), None) and os.path.lexists(source) and os.path.lexists(target)):
            return
        if _read_stamp(str(target)) != FOLDER:
            # With the source's stored stamp, the target is the right version, and the source is from a later step.
            target.replace(source) if read_stamp(target) == stamp else target.unlink()
        elif stamp is None and source.is_dir():  # the callbacks have written the folder again
            self._early.pop(str(target), None)
            shutil.rmtree(target)

    def prepare_removal(self, path: Path) -> None:
        """Give the callbacks an empty entry to remove, if an earlier leader has removed theirs."""
        if self._early.get(str(path)) and not os.path.lexists(path):
            path.mkdir() if self._early.pop(str(path)) == FOLDER else path.touch()

    def prepare_creation(self, path: Path) -> None:
        """Remove an earlier leader's file or link before a call that fails if it exists, such as `os.symlink`."""
        if (stamp := self._created.pop(str(path), None)) and stamp == read_stamp(path):
            path.unlink()

    def _allow_existing_folders(self) -> None:
        """Let `os.mkdir` succeed once for each such folder. An audit hook could only remove it, with its files."""
        create = os.mkdir

        @functools.wraps(create)
        def mkdir(path: Any, *args: Any, **kwargs: Any) -> None:
            try:
                create(path, *args, **kwargs)
            except FileExistsError:
                name = os.path.realpath(os.fsdecode(path))
                if self._early.get(name, FOLDER) is not None:
                    raise
                del self._early[name]

        os.mkdir = mkdir


def _read_stamp(name: str) -> Stamp | None:
    stamp = read_stamp(Path(name))
    return FOLDER if stamp and stat.S_ISDIR(stamp[0]) else stamp


def _read_stored(folder: Path) -> Stamps:
    path = folder / STAMPS_FILE
    return _decode_stamps(path.read_bytes() if path.exists() else None)


def _decode_stamps(data: bytes | None) -> Stamps:
    """The standard library's JSON preserves file names that are not UTF-8."""
    return msgspec.convert(json.loads(data or "{}"), Stamps)
