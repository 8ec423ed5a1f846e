"""The upper layer of an overlay: a folder that has each private entry at the entry's absolute path.

A folder with the sticky bit is merged with the real one, and any other folder hides it. Symbolic links with special
targets are markers. csrc/lookup.c reads this layout.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

ABSENT = "/.muster/absent"
"""Hides the real entry."""
REAL = "/.muster/real"
"""Shows the real entry in a closed folder."""
SHARED = "/.muster/shared"
"""Lets all accesses at and below this path reach the real files."""
MERGED = stat.S_ISVTX | stat.S_IRWXU
CLOSED = MERGED | stat.S_IXOTH
"""The mode of a merged folder that hides the real entries without a marker."""
SHARING = MERGED | stat.S_IROTH
"""The mode of a merged folder whose entries without a marker are shared."""


def read_status(path: Path) -> os.stat_result | None:
    """Return the status of an entry without following a link, or None if it cannot be reached."""
    with suppress(OSError):
        return path.lstat()
    return None


def read_marker(path: Path) -> str:
    """Return the marker at a path of the upper layer, or ""."""
    with suppress(OSError):
        if (target := str(path.readlink())) in (ABSENT, REAL, SHARED):
            return target
    return ""


def is_merged(path: Path) -> bool:
    """Return whether a path of the upper layer is a merged folder."""
    status = read_status(path)
    return status is not None and stat.S_ISDIR(status.st_mode) and bool(status.st_mode & stat.S_ISVTX)


class UpperLayer:
    """The layer in `root`. All arguments are absolute paths without symbolic links."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def locate(self, path: Path) -> Path:
        """Return a path's place in this layer."""
        return self.root / path.relative_to("/")

    def find_origin(self, place: Path) -> Path | None:
        """Return the path that a place in this layer stands for, or None for any other place."""
        return Path("/", place.relative_to(self.root)) if place.is_relative_to(self.root) else None

    def has_entry(self, path: Path) -> bool:
        """Return whether this layer has a file, link or folder at a path."""
        place = self.locate(path)
        return read_status(place) is not None and not read_marker(place) and place.parent.resolve() == place.parent

    def merge_folder(self, path: Path) -> bool:
        """Make a folder and its parents merged. Return False if one of them is private, absent or shared."""
        for folder in map(self.locate, (*reversed(path.parents), path)):
            if read_marker(folder) == REAL:
                folder.unlink()
            if read_status(folder) is None:
                folder.mkdir(MERGED)
            elif not is_merged(folder):
                return False
        return True

    def reserve(self, path: Path) -> Path | None:
        """Return the place for a new entry, or None if this layer already decides the path."""
        place = self.locate(path)
        if not self.merge_folder(path.parent):
            return None
        if read_marker(place) == REAL:
            place.unlink()
        return None if read_status(place) else place

    def mark(self, path: Path, marker: str) -> None:
        """Put a marker at a path, unless this layer already decides it."""
        if place := self.reserve(path):
            place.symlink_to(marker)

    def cover(self, path: Path) -> None:
        """Keep the changes at and below a path private, although it lies in a shared folder."""
        is_shared = False
        for place in map(self.locate, reversed(path.parents)):
            if read_marker(place) == SHARED or (is_shared and read_status(place) is None):
                place.unlink(missing_ok=True)
                place.mkdir()
                place.chmod(SHARING)
            if not is_merged(place):
                return
            is_shared = bool(place.stat().st_mode & stat.S_IROTH)
        if is_shared:
            self.mark(path, REAL)

    def share_file(self, path: Path) -> None:
        """Let all accesses reach a real file, also one that a marker or a private folder hides."""
        self.merge_folder(path.parent)
        place = self.locate(path)
        if place.parent.is_dir() and read_marker(place) != SHARED and not self.has_entry(path):
            place.unlink(missing_ok=True)
            place.symlink_to(SHARED)

    def close_folder(self, path: Path, names: list[str]) -> None:
        """Hide a folder's real entries except for `names`, also those that are created later."""
        place = self.locate(path)
        if not self.merge_folder(path) or place.stat().st_mode & stat.S_IXOTH:
            return
        for name in names:
            with suppress(FileExistsError):
                (place / name).symlink_to(REAL)
        place.chmod(CLOSED)
