"""What the first run of some code saw of the real files, and a view in which a later run sees the same.

The later run would otherwise find the first run's output: a folder that it means to create, or a checkpoint to resume.
"""

import json
import os
import shutil
import stat
import sysconfig
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import msgspec

from workers.overlay.journal import Event, Journal
from workers.overlay.upper import ABSENT, REAL, UpperLayer, read_status

MAX_FOLDER_ENTRIES = 1000
"""A larger folder is taken for a dataset. Only its modification time is recorded."""
MAX_ENTRIES = 10_000
"""The limit for each kind of observation."""
MAX_PINNED_BYTES = 512 << 20
SYSTEM_FOLDERS = (
    *(
        f"{prefix}/{name}/"
        for prefix in ("", "/usr", "/usr/local")
        for name in ("bin", "sbin", "lib", "lib64", "share")
    ),
    *("/etc/", "/run/", "/var/lib/dpkg/", "/usr/local/Ascend/", "/usr/local/cuda"),
    f"{sysconfig.get_path('stdlib')}/",
    f"{Path(__file__).resolve().parents[1]}/",
)
PACKAGE_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__"})
"""Installed software is not recorded, because it may differ between nodes."""
Stamp = tuple[int, int, int]
"""An entry's mode, size and modification time in nanoseconds."""
Restore = Callable[[Path, Stamp, Path], bool]
"""Writes the content that a file had with a stamp to a new place. Returns False if that was not kept."""


@dataclass(frozen=True, slots=True)
class Baseline:
    """The real files before the first run changed any."""

    time_ns: int
    missing: list[str]
    listings: dict[str, list[str]]
    large_folders: dict[str, Stamp]
    read: dict[str, Stamp]
    removed: dict[str, Stamp]
    """The folders, and the files whose content the run has not read."""

    def encode(self) -> bytes:
        """Serialize it. The standard library's JSON preserves file names that are not UTF-8."""
        return json.dumps(asdict(self)).encode()


def decode_baseline(data: bytes) -> Baseline:
    """Parse the result of `Baseline.encode`."""
    return msgspec.convert(json.loads(data), Baseline)


def read_stamp(path: Path) -> Stamp | None:
    """Return an entry's stamp, or None if it is missing."""
    status = read_status(path)
    return status and (status.st_mode, status.st_size, status.st_mtime_ns)


def record_baseline(journal: Journal, ignored: Iterable[Path] = ()) -> Baseline:
    """Describe the real entries that a run has used. Call it after leaving the view, and before publishing."""
    prefixes = (*SYSTEM_FOLDERS, *(f"{path}/" for path in ignored))

    def select(event: Event) -> list[Path]:
        names = (name for name in journal.entries[event] if not f"{name}/".startswith(prefixes))
        return [Path(name) for name in names if PACKAGE_FOLDERS.isdisjoint(name.split("/"))]

    def list_stamps(paths: Iterable[Path]) -> dict[str, Stamp]:
        return {str(path): stamp for path in _limit_paths(list(paths)) if (stamp := read_stamp(path))}

    def needs_stand_in(path: Path) -> bool:
        """A stand-in would hide the file that a program outside the view downloads again."""
        return not (journal.has(path, Event.READ) or any(map(path.is_relative_to, journal.entries[Event.EXPOSED])))

    programs = os.get_exec_path()
    listings, large_folders = _list_folders(select(Event.LISTED))
    return Baseline(
        time_ns=time.time_ns(),
        missing=[str(path) for path in _limit_paths(select(Event.MISSED)) if str(path.parent) not in programs],
        listings=listings,
        large_folders=list_stamps(large_folders),
        read=list_stamps(path for path in select(Event.READ) if not path.is_symlink()),
        removed=list_stamps(filter(needs_stand_in, select(Event.REMOVED))),
    )


def _limit_paths(paths: list[Path]) -> list[Path]:
    """Omit the entries of datasets, and prefer folders of which the run has used few entries."""
    counts = Counter(path.parent for path in paths)
    few = [path for path in paths if counts[path.parent] <= MAX_FOLDER_ENTRIES]
    return sorted(few, key=lambda path: counts[path.parent])[:MAX_ENTRIES]


def _list_folders(folders: list[Path]) -> tuple[dict[str, list[str]], list[Path]]:
    """Return the names in the smallest folders, and the other folders."""
    found = {}
    for folder in folders:
        with suppress(OSError):
            found[folder] = os.listdir(folder)[: MAX_FOLDER_ENTRIES + 1]
    listings = {}
    total = 0
    for folder, names in sorted(found.items(), key=lambda item: len(item[1])):
        total += len(names) + 1
        if len(names) <= MAX_FOLDER_ENTRIES and total <= MAX_ENTRIES:
            listings[str(folder)] = names
    return listings, [folder for folder in found if str(folder) not in listings]


def show_baseline(baseline: Baseline, upper: UpperLayer, restore: Restore) -> list[Path]:
    """Make a view show the baseline where it has no changes. Return the entries for which that is impossible."""
    for name in sorted(baseline.missing):  # a folder before its entries
        upper.mark(Path(name), ABSENT)
    for name, names in baseline.listings.items():
        upper.close_folder(Path(name), names)
    for name, stamp in baseline.removed.items():
        _create_stand_in(Path(name), stamp, upper)
    lost = [Path(name) for name, stamp in baseline.large_folders.items() if _is_newer(Path(name), stamp, baseline)]
    total = 0
    for name, stamp in sorted(baseline.read.items(), key=lambda item: item[1][1]):
        total += stamp[1]
        is_shown = _show_file(Path(name), stamp, upper, restore, pins=total <= MAX_PINNED_BYTES)
        if not is_shown and _is_newer(Path(name), stamp, baseline):
            lost.append(Path(name))
    return lost


def _is_newer(path: Path, stamp: Stamp, baseline: Baseline) -> bool:
    """Return whether an entry has changed since the first run. Another node's own copy only has another time."""
    now = read_stamp(path)
    return now is None or (now != stamp and now[2] > baseline.time_ns)


def _create_stand_in(path: Path, stamp: Stamp, upper: UpperLayer) -> None:
    """Give the run something to remove again."""
    mode, size, mtime_ns = stamp
    if stat.S_ISDIR(mode):
        upper.merge_folder(path)
    elif stat.S_ISREG(mode) and (place := upper.reserve(path)):
        place.touch()
        os.truncate(place, size)
        os.utime(place, ns=(mtime_ns, mtime_ns))


def _show_file(path: Path, stamp: Stamp, upper: UpperLayer, restore: Restore, *, pins: bool) -> bool:
    """With `pins`, copy an unchanged file too, because the first run may be about to replace it."""
    is_unchanged = read_stamp(path) == stamp
    if (is_unchanged and not pins) or (place := upper.reserve(path)) is None:
        return True
    if is_unchanged:
        with suppress(FileNotFoundError):
            shutil.copyfile(path, place)
    if read_stamp(path) != stamp and not restore(path, stamp, place):
        place.unlink(missing_ok=True)
        upper.mark(path, REAL)
        return False
    mode, _, mtime_ns = stamp
    os.utime(place, ns=(mtime_ns, mtime_ns))
    place.chmod(stat.S_IMODE(mode))
    return True
