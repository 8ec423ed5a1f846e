"""The stored record of a job's first run: its baseline, and the content of each file in it that the job has changed."""

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import xxhash

from workers.common.storage.checkpoints.lineage import first_run_folder
from workers.common.storage.interface import Storage
from workers.data.files.file_tree import read_chunks
from workers.overlay.baseline import Baseline, Stamp, decode_baseline, read_stamp, record_baseline, show_baseline
from workers.overlay.journal import Journal
from workers.overlay.upper import UpperLayer

BASELINE = "baseline-"
MAX_KEPT_BYTES = 4 << 30
"""The limit for the contents that one process stores."""


class FirstRun:
    """One job's record. A job that resumes from another's checkpoint has a copy of that job's record too."""

    def __init__(self, storage: Storage, job: str) -> None:
        self._storage = storage
        self._folder = first_run_folder(job)
        self._own_key = f"{self._folder}/{BASELINE}{job}"
        self._baselines: dict[str, Baseline] = {}
        self.read: dict[Path, Stamp] = {}
        """The files that the first run has read, and that `keep_file` has not been called for."""
        self._budget = MAX_KEPT_BYTES

    def load_baselines(self) -> list[Baseline]:
        """Return the baselines that have been stored since the last call, the oldest first."""
        prefix = f"{self._folder}/{BASELINE}"
        keys = [
            key for key in self._storage.list(self._folder) if key.startswith(prefix) and key not in self._baselines
        ]
        found = {key: decode_baseline(data) for key in keys if (data := self._storage.read(key))}
        self._baselines |= found
        self.read |= {Path(name): stamp for each in found.values() for name, stamp in each.read.items()}
        return sorted(found.values(), key=lambda each: each.time_ns)

    def show(self, upper: UpperLayer) -> list[Path]:
        """Make a view show what the first run saw. Return the entries for which that is impossible."""
        return [path for each in self.load_baselines() for path in show_baseline(each, upper, self._restore_file)]

    @property
    def is_recorded(self) -> bool:
        """Whether a run of this job or of its source has been recorded."""
        return bool(self._baselines)

    @property
    def is_inherited(self) -> bool:
        """Whether only another job's run has been recorded, as in the first run of a resumed clone."""
        return bool(self._baselines) and self._own_key not in self._baselines

    def record(self, journal: Journal, ignored: Iterable[Path]) -> None:
        """Store a run's baseline, unless an earlier run has."""
        if self._own_key not in self._baselines:
            self._storage.put(self._own_key, record_baseline(journal, ignored).encode())
            self.load_baselines()

    def keep_file(self, path: Path) -> None:
        """Store a file that is about to change, if the first run has read it."""
        stamp = self.read.get(path)
        if stamp is not None and stamp == read_stamp(path) and stamp[1] <= self._budget:
            with suppress(FileNotFoundError), path.open("rb") as file:
                self._storage.put_stream(self._name_content(path, stamp), read_chunks(file, stamp[1]))
            self._budget -= stamp[1]
        self.read.pop(path, None)

    def read_publication(self) -> int | None:
        """Return the result of the first `publish_changes`, or None if no run has completed one."""
        data = self._storage.read(f"{self._folder}/published")
        return None if data is None else int(data)

    def record_publication(self, since: int) -> None:
        """Store the result of `publish_changes`, unless an earlier run has."""
        self._storage.put(f"{self._folder}/published", str(since).encode())

    def list_shared_databases(self) -> list[Path]:
        """Return the databases that all runs use directly, because another process writes to them too."""
        return list(map(Path, json.loads(self._storage.read(f"{self._folder}/databases") or "[]")))

    def share_databases(self, paths: Iterable[Path]) -> None:
        """Add to those databases."""
        names = sorted(map(str, {*self.list_shared_databases(), *paths}))
        self._storage.replace(f"{self._folder}/databases", [json.dumps(names).encode()])

    def _restore_file(self, path: Path, stamp: Stamp, place: Path) -> bool:
        key = self._name_content(path, stamp)
        if (size := self._storage.size(key)) is None:
            return False
        with place.open("wb") as file:
            file.writelines(self._storage.read_stream(key, 0, size))
        return True

    def _name_content(self, path: Path, stamp: Stamp) -> str:
        return f"{self._folder}/file-{xxhash.xxh3_128_hexdigest(os.fsencode(f'{path} {stamp}'))}"
