"""The stored log of what a script has observed: compressed frames of events, in files that only grow.

A checkpoint lists the files with their sizes at that time. Each attempt writes files of its own, so whatever a killed
attempt has appended after its checkpoint is never read.
"""

import os
import pickle
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from workers.common.errors import CorruptFile

Event = tuple[Any, ...]
"""A place in the script, followed by what it has observed there."""
SEGMENT_BYTES = 4 << 20
"""An object store gets a whole file after each change, so a file is closed at this size."""
HEADER_BYTES = 8


class LogWriter:
    """Appends to files in `folder` whose names begin with `prefix`. `sizes`: the log that it continues."""

    def __init__(self, folder: Path, prefix: str, sizes: Mapping[str, int]) -> None:
        self._folder = folder
        self._prefix = prefix
        self.sizes = dict(sizes)
        """The size of each file in bytes, in the order of the log."""
        self.total_bytes = sum(sizes.values())
        self._name = ""

    def append(self, events: list[Event]) -> None:
        """Write a frame durably. After an OSError, it may be called again."""
        if not self._name or self.sizes.get(self._name, 0) >= SEGMENT_BYTES:
            self._name = f"{self._prefix}-{len(self.sizes)}"
        data = zlib.compress(pickle.dumps(events, protocol=5), 1)
        size = self.sizes.get(self._name, 0)
        with (self._folder / self._name).open("ab") as file:
            file.truncate(size)
            file.writelines([len(data).to_bytes(HEADER_BYTES), data])
            file.flush()
            os.fsync(file.fileno())
        self.sizes[self._name] = size + HEADER_BYTES + len(data)
        self.total_bytes += HEADER_BYTES + len(data)


def read_log(folder: Path, sizes: Mapping[str, int]) -> Iterator[Event]:
    """Yield the events. Raises CorruptFile with the name of a file that is missing, short or damaged."""
    for name, size in sizes.items():
        position = 0
        while position < size:
            try:
                events, position = _read_frame(folder / name, position, size)
            except (OSError, zlib.error) as error:
                raise CorruptFile(name) from error
            yield from events


def _read_frame(path: Path, position: int, size: int) -> tuple[list[Event], int]:
    """Return a frame's events and its end. The file is not held open, because the script may fork or close it."""
    with path.open("rb") as file:
        file.seek(position)
        data = file.read(min(int.from_bytes(file.read(HEADER_BYTES)), size))
    return pickle.loads(zlib.decompress(data)), position + HEADER_BYTES + len(data)  # noqa: S301 - the job's own file
