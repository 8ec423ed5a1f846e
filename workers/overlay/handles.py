"""Redirection of open files, memory maps and the working directory from a view's private files to the real ones."""

import ctypes
import filecmp
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.descriptors import list_child_writers, list_own_mappings, list_own_writers
from workers.overlay import databases
from workers.overlay.publishing import Relocation, append_tail
from workers.overlay.view import Overlay

MAP_FIXED = 0x10


class Handles:
    """Continues in the real files, once the view's changes are published. Flush buffered streams before that."""

    def __init__(self, view: Overlay, relocate: Relocation = Path) -> None:
        self._view = view
        self._upper = view.upper
        self._relocate = relocate
        self._followed = {place: place.stat().st_size for place in self._list_files_of_children()}
        """The bytes published of each private file that a child process, such as `tee`, still writes."""
        self.replaced: set[Path] = set()
        """The open files whose real content differs from what this process has written."""
        self._database_files = self._prepare_databases()
        self._reopen_files()
        self._remap_files()
        self._lock_databases()
        if self._upper.find_origin(Path("/proc/self/cwd").readlink()):
            os.chdir(Path.cwd())

    def follow_from(self, sizes: dict[Path, int]) -> None:
        """Set the bytes published of private files that were copied while a child process wrote them."""
        self._followed |= sizes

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

    def _prepare_databases(self) -> set[Path]:
        """Return the real files of the open SQLite databases, and create those that a connection in WAL mode needs."""
        files = set()
        for place in (each.path for each in list_own_writers()):
            database = self._find_target(databases.find_main_file(place))
            if database and databases.is_database(database):
                files.update(databases.list_files(database))
                if place.name.endswith(databases.JOURNAL) and not self._is_published(place):
                    raise ProgramError(Reason.of("elastic_outside_transaction", path=str(database)))
                if place.name.endswith((databases.WAL, databases.WAL_INDEX)):
                    databases.create_wal_file(place, database.with_name(place.name))
        return files

    def _is_published(self, place: Path) -> bool:
        target = self._find_target(place)
        return target is not None and filecmp.cmp(place, target, shallow=False)

    def _lock_databases(self) -> None:
        """This comes last, because closing any descriptor of a file releases the process's locks on it."""
        opened = {each.path: each.number for each in list_own_writers() if each.path in self._database_files}
        for path, descriptor in opened.items():
            if index := opened.get(Path(f"{path}{databases.WAL_INDEX}")):
                databases.lock_wal(descriptor, index)

    def _reopen_files(self) -> None:
        for descriptor, place, flags, position in list_own_writers():
            if (target := self._find_target(place)) is None:
                continue
            is_at_end = position >= os.fstat(descriptor).st_size
            is_other = not target.samefile(place)
            if is_other and target not in self._database_files and not filecmp.cmp(place, target, shallow=False):
                self.replaced.add(target)
            real = os.open(target, flags)
            if is_other:
                self._view.keep_inode(real, descriptor)
            os.lseek(real, os.fstat(real).st_size if is_at_end else position, os.SEEK_SET)
            os.dup2(real, descriptor, inheritable=os.get_inheritable(descriptor))
            os.close(real)

    def _remap_files(self) -> None:
        """Replace each shared mapping that is writable, such as that of `numpy.memmap`, or that SQLite reads."""
        map_file = ctypes.CDLL(None, use_errno=True).mmap
        map_file.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
        map_file.restype = ctypes.c_void_p
        for start, end, is_writable, offset, place in list_own_mappings():
            target = self._find_target(place)
            if target is None or not (is_writable or target in self._database_files):
                continue
            options = mmap.PROT_READ | (mmap.PROT_WRITE if is_writable else 0), mmap.MAP_SHARED | MAP_FIXED
            with target.open("r+b") as file:
                if map_file(start, end - start, *options, file.fileno(), offset) != start:
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(target))
