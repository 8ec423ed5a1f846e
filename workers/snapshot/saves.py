"""A journal of the checkpoint files that a script saves itself, and of how far it had trained at each save."""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import astuple, dataclass
from pathlib import Path

MINDSPORE_SUFFIXES = (".ckpt", ".safetensors")
CHECKPOINT_SUFFIXES = (*MINDSPORE_SUFFIXES, ".npz", ".pkl", ".pt", ".pth")


@dataclass(frozen=True, slots=True)
class SavedFile:
    """One save of a checkpoint file."""

    name: str
    """The path, relative to the working directory if it is inside. Empty in the entry that marks a run's first step."""
    generation: int
    rank: int
    ranks: int
    step: int
    """0 before training, and throughout in a rank whose steps Muster cannot count."""
    ordinal: int
    """Orders the saves of one step."""

    def is_passed_by(self, save: "SavedFile") -> bool:
        """Return whether a later run had trained at least as far when it made `save`."""
        if not self.step and save.rank != self.rank:  # ranks save different numbers of files
            return False
        has_as_many_samples = save.step * save.ranks >= self.step * self.ranks
        return has_as_many_samples and (save.step, save.ordinal) >= (self.step, self.ordinal)


class SaveJournal:
    """The journals of all runs and ranks in `store`. A rank's child processes append to its journal too."""

    def __init__(self, store: Path, generation: int, rank: int) -> None:
        self._store = store
        self._path = store / f"saves-{generation}-{rank}"
        self._offset = 0

    def append(self, save: SavedFile) -> None:
        """Record a save that is about to happen."""
        with self._path.open("a") as journal:
            journal.write(f"\n{json.dumps(astuple(save))}\n")

    def read_all(self) -> list[SavedFile]:
        """Return all saves, oldest first."""
        saves = [save for path in self._store.glob("saves-*") for save in _parse(path.read_bytes())]
        return sorted(saves, key=lambda save: (save.generation, save.step, save.ordinal))

    def find_latest_generation(self) -> int:
        """Return the latest generation that has trained or saved, or 0."""
        return max((int(path.name.split("-")[1]) for path in self._store.glob("saves-*")), default=0)

    def read_new(self) -> list[SavedFile]:
        """Return this rank's saves since the last call."""
        if not self._path.exists() or self._path.stat().st_size == self._offset:
            return []
        with self._path.open("rb") as journal:
            journal.seek(self._offset)
            data = journal.read()
        self._offset += data.rfind(b"\n") + 1
        return list(_parse(data))


def _parse(data: bytes) -> Iterator[SavedFile]:
    for line in data.split(b"\n")[:-1]:
        with contextlib.suppress(ValueError):  # an empty line, or one cut short by a crash
            yield SavedFile(*json.loads(line))
