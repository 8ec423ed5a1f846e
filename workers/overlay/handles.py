"""Redirection of open files, memory maps and the working directory from a view's private files to the real ones."""

import ctypes
import filecmp
import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from workers.data.descriptors import list_child_writers, list_own_writers
from workers.overlay.publishing import Relocation, append_tail
from workers.overlay.view import Overlay

MAP_FIXED = 0x10
SQLITE_HEADER = b"SQLite format 3\0"


class Handles:
    """Continues in the real files, once the view's changes are published. Flush buffered streams before that."""

    def __init__(self, view: Overlay, relocate: Relocation = Path) -> None:
        self._upper = view.upper
        self._relocate = relocate
        self._followed = {place: place.stat().st_size for place in self._list_files_of_children()}
        """The bytes published of each private file that a child process, such as `tee`, still writes."""
        self.replaced: set[Path] = set()
        """The open files whose real content differs from what this process has written."""
        self.databases: set[Path] = set()
        """The open SQLite databases that have another inode now, after which SQLite refuses to write."""
        self._reopen_files()
        self._remap_files()
        if self._upper.find_origin(Path("/proc/self/cwd").readlink()):
            os.chdir(Path.cwd())

    def follow_children(self) -> None:
        """Publish what child processes have appended to their open files."""
        for place, size in self._followed.items():
            if target := self._find_target(place):
                self._followed[place] = append_tail(place, size, target)

    def _find_target(self, place: Path) -> Path | None:
        path = self._upper.find_origin(place)
        return self._relocate(path) if path and self._relocate(path).is_file() else None

    def _list_files_of_children(self) -> Iterator[Path]:
        for place in (each.path for each in list_child_writers()):
            if (target := self._find_target(place)) and not target.samefile(place):
                yield place

    def _reopen_files(self) -> None:
        for descriptor, place, flags, position in list_own_writers():
            if (target := self._find_target(place)) is None:
                continue
            is_at_end = position >= os.fstat(descriptor).st_size
            if not target.samefile(place) and not filecmp.cmp(place, target, shallow=False):
                self.replaced.add(target)
            if not target.samefile(place) and _is_database(target):
                self.databases.add(target)
            real = os.open(target, flags)
            os.lseek(real, os.fstat(real).st_size if is_at_end else position, os.SEEK_SET)
            os.dup2(real, descriptor, inheritable=os.get_inheritable(descriptor))
            os.close(real)

    def _remap_files(self) -> None:
        """Replace each shared, writable mapping, such as that of `numpy.memmap`, at its address."""
        map_file = ctypes.CDLL(None, use_errno=True).mmap
        map_file.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
        map_file.restype = ctypes.c_void_p
        for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
            addresses, permissions, offset, *_, name = line.split(maxsplit=5)
            if permissions != "rw-s" or (target := self._find_target(Path(name))) is None:
                continue
            start, end = (int(address, 16) for address in addresses.split("-"))
            options = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | MAP_FIXED
            with target.open("r+b") as file:
                if map_file(start, end - start, *options, file.fileno(), int(offset, 16)) != start:
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(target))


def _is_database(path: Path) -> bool:
    with suppress(PermissionError), path.open("rb") as file:
        return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
    return False
