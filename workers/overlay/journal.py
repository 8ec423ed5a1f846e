"""The journal of an overlay, to which each process appends what it has seen of the real files, and what it changed."""

import os
from collections import defaultdict
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path


class Event(StrEnum):
    """The kinds of entries, as in csrc/overlay.h."""

    MISSED = "N"
    LISTED = "L"
    READ = "R"
    """Its number is the file's modification time in nanoseconds."""
    CREATED = "C"
    TRUNCATED = "T"
    WRITTEN = "W"
    APPENDED = "A"
    """Its number is the file's size when it was opened."""
    PERMITTED = "P"
    """Its number is the new mode of a real entry."""
    REMOVED = "D"
    BLOCKED = "B"
    """A program did not start, because it would have removed real files."""
    UNWRAPPED = "U"
    """A program has run outside the view."""
    EXPOSED = "E"
    """Such a program has got this path, so the view shows the real files there. Its number is 1 for a file."""
    STALE = "S"
    """Not in the file: an exposed path whose real state lacked a removal, or a file that the view had written."""


WRITES = Event.CREATED, Event.TRUNCATED, Event.WRITTEN, Event.APPENDED
CHANGES = (*WRITES, Event.PERMITTED, Event.REMOVED)


@dataclass(frozen=True, slots=True)
class Journal:
    """The paths of each event, with the number of its first entry, or the last mode."""

    entries: dict[str, dict[str, int]]

    def list_paths(self, *events: Event) -> list[Path]:
        """Return the paths that have any of the events, each folder before its entries."""
        return sorted(map(Path, {name for event in events for name in self.entries[event]}))

    def has(self, path: Path, *events: Event) -> bool:
        """Return whether a path has any of the events."""
        return any(str(path) in self.entries[event] for event in events)

    def find_read_time(self, path: Path) -> int | None:
        """Return the modification time that a real file had when it was first read, or None if it was not."""
        return self.entries[Event.READ].get(str(path))


def read_journal(file: Path) -> Journal:
    """Parse a journal. A child process may be writing its last entry."""
    entries = defaultdict[str, dict[str, int]](dict)
    for line in os.fsdecode(file.read_bytes()).split("\0")[:-1]:
        event = line[0]
        number, _, name = line[1:].partition(" ")
        if event == Event.EXPOSED and _is_stale(Path(name), entries, is_file=number == "1"):
            entries[Event.STALE][name] = 0
        if event == Event.PERMITTED or name not in entries[event]:
            entries[event][name] = int(number)
    return Journal(entries)


def _is_stale(path: Path, earlier: defaultdict[str, dict[str, int]], *, is_file: bool) -> bool:
    if any(path.is_relative_to(name) or Path(name).is_relative_to(path) for name in earlier[Event.REMOVED]):
        return True
    return is_file and any(str(path) in earlier[event] for event in WRITES)
