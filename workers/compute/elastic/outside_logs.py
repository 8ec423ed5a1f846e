"""The logs and numbered checkpoints that an elastic script writes outside its workspace.

They are not stored. A new leader instead removes what was added after the state that it loads, because it runs those
callbacks again. Other jobs may append to a file too, so only a file that this job has created or emptied is cut.
"""

import json
import logging
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from workers.common.messages.reason import Reason, abridge
from workers.common.storage.checkpoints.lineage import workspace_folder
from workers.common.storage.interface import Storage
from workers.data.descriptors import list_own_writers
from workers.overlay.upper import read_status
from workers.snapshot.files import NUMBERED_CHECKPOINT

SIZES_FILE = "outside.json"
MISSING = -1
MAX_LOGGED_BYTES = 64 << 10
log = logging.getLogger(__name__)


class OutsideLogs:
    """The files that one job's leaders have registered."""

    def __init__(self, storage: Storage, job: str) -> None:
        self._storage = storage
        self._key = f"{workspace_folder(job)}/{SIZES_FILE}"
        self._files: dict[str, tuple[int, bool]] = {}
        """Each file's size when it was registered, and whether the job owns it."""

    def load(self) -> None:
        """Read what earlier leaders have registered."""
        self._files = json.loads(self._storage.read(self._key) or "{}")

    def add_log(self, path: Path, *, is_owned: bool, is_new: bool) -> None:
        """Register a file before the callbacks append to it. `is_new`: whether the stored state precedes it."""
        if str(path) not in self._files:
            size = MISSING if is_new else _read_size(path) or 0  # a callback may write a header if the file is missing
            self._save(self._files | {str(path): (size, is_owned)})

    def add_checkpoint(self, path: Path) -> None:
        """Register a file of `ModelCheckpoint` before it is created. Its rotation counts the existing files."""
        if str(path) not in self._files and not path.exists():
            files = {name: each for name, each in self._files.items() if each[0] >= 0 or Path(name).exists()}
            self._save(files | {str(path): (MISSING, True)})

    def _save(self, files: dict[str, tuple[int, bool]]) -> None:
        self._storage.replace(self._key, [json.dumps(files).encode()])
        self._files = files

    def record_sizes(self, folder: Path) -> None:
        """Write the present sizes to a folder that is stored with the callbacks' state."""
        sizes = {name: size for name in self._files if (size := _read_size(Path(name))) is not None}
        if sizes or (folder / SIZES_FILE).exists():
            (folder / SIZES_FILE).write_text(json.dumps(sizes))

    def rewind(self, folder: Path, changed: Iterable[str] = ()) -> Iterator[Reason]:
        """Return the files to the sizes in a folder. Yield notes on those that have grown, and the other `changed`."""
        stored = json.loads((folder / SIZES_FILE).read_text()) if (folder / SIZES_FILE).exists() else {}
        grown: dict[bool, list[str]] = {True: [], False: []}
        for name, (first_size, is_owned) in self._files.items():
            size = stored.get(name, first_size)
            now = _read_size(Path(name))
            if now is not None and now > size:
                grown[is_owned].append(name)
                if is_owned:
                    _cut_file(Path(name), size)
        for each in list_own_writers():
            if str(each.path) in self._files:
                os.lseek(each.number, 0, os.SEEK_END)
        if grown[True]:
            yield Reason.of("elastic_outside_rewound", names=abridge(grown[True]))
        if grown[False]:
            yield Reason.of("elastic_outside_repeated", names=abridge(grown[False]))
        if others := [name for name in changed if name not in (*grown[True], *grown[False])]:
            yield Reason.of("elastic_outside_not_rewound", names=abridge(others))


def _read_size(path: Path) -> int | None:
    status = read_status(path)
    return status and status.st_size


def _cut_file(path: Path, size: int) -> None:
    if not NUMBERED_CHECKPOINT.search(path.name):
        with path.open("rb") as file:
            file.seek(max(size, 0))
            removed = file.read(MAX_LOGGED_BYTES).decode(errors="replace")
        log.info("Muster: removed from the end of %s:\n%s", path, removed.rstrip("\n"))
    path.unlink() if size == MISSING else os.truncate(path, size)
