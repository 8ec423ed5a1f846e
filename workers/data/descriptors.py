"""The files that this process and its children have open for writing, from /proc. It also sees native libraries."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil


class Descriptor(NamedTuple):
    """An open regular file."""

    number: int
    path: Path
    flags: int
    position: int


class Mapping(NamedTuple):
    """A shared memory mapping of a file."""

    start: int
    end: int
    is_writable: bool
    offset: int
    path: Path


def list_own_mappings() -> list[Mapping]:
    """Return this process's shared mappings."""
    mappings = []
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
        addresses, permissions, offset, *_, name = line.split(maxsplit=5)
        if permissions in ("rw-s", "r--s"):
            start, end = (int(address, 16) for address in addresses.split("-"))
            mappings.append(Mapping(start, end, "w" in permissions, int(offset, 16), Path(name)))
    return mappings


def list_own_writers() -> list[Descriptor]:
    """Return this process's writable descriptors."""
    return [*_list_writers(os.getpid())]


def list_child_writers() -> list[Descriptor]:
    """Return those of all descendants, such as `tee`."""
    return [each for child in psutil.Process().children(recursive=True) for each in _list_writers(child.pid)]


def _list_writers(pid: int) -> Iterator[Descriptor]:
    with suppress(psutil.Error, OSError):  # it has exited
        for file in psutil.Process(pid).open_files():
            if file.flags & os.O_ACCMODE != os.O_RDONLY:
                yield Descriptor(file.fd, Path(file.path), file.flags, file.position)
