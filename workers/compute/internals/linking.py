"""Symbol rebinding in loaded shared libraries (64-bit ELF, glibc).

A library calls an imported function through a slot of its global offset table. Writing another address into the slot
has the effect of LD_PRELOAD for that library alone, needs no compiler, and works after a fork.
"""

import ctypes
import itertools
import mmap
import os
import struct
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
DT_PLTRELSZ = 2
DT_STRTAB = 5
DT_SYMTAB = 6
DT_STRSZ = 10
DT_JMPREL = 23
RTLD_DI_LINKMAP = 2
SYMBOL_BYTES = 24
PROTECTIONS = {"r": mmap.PROT_READ, "w": mmap.PROT_WRITE, "x": mmap.PROT_EXEC}


@dataclass(frozen=True, slots=True)
class Region:
    """One memory mapping of this process."""

    addresses: range
    protection: int
    path: Path


def rebind_import(prefix: str | tuple[str, ...], symbol: bytes, replacement: ctypes.c_void_p) -> bool:
    """Replace an imported function in the libraries whose file names start with `prefix`.

    Returns False if such libraries are loaded and none of them imports the symbol.
    """
    regions = list_regions(prefix)
    paths = {region.path for region in regions}
    slots = [slot for path in paths for slot in list_slots(path, symbol)]
    for slot in slots:
        write_slot(slot, replacement, regions)
    return bool(slots) or not paths


def list_regions(prefix: str | tuple[str, ...]) -> list[Region]:
    """Return this process's mappings of the files whose names start with `prefix`."""
    regions = []
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).split("\n"):
        match line.split(maxsplit=5):
            case [span, permissions, _, _, _, path] if path.startswith("/"):
                if not os.path.basename(path).startswith(prefix):
                    continue
                begin, end = (int(address, 16) for address in span.split("-"))
                protection = sum(PROTECTIONS.get(letter, 0) for letter in permissions)
                regions.append(Region(range(begin, end), protection, Path(path)))
            case _:
                continue
    return regions


def open_loaded(path: Path) -> ctypes.CDLL:
    """Return a handle of a library that is already loaded."""
    return ctypes.CDLL(str(path), os.RTLD_NOLOAD)


@cache
def list_slots(path: Path, symbol: bytes) -> tuple[int, ...]:
    """See find_slots. The addresses stay valid in a forked child, and the handle keeps the library loaded."""
    return tuple(find_slots(open_loaded(path), symbol))


def find_slots(library: ctypes.CDLL, symbol: bytes) -> Iterator[int]:
    """Yield the addresses of the slots through which a library calls the named function."""
    link_map = ctypes.c_void_p()
    LIBC.dlinfo(ctypes.c_void_p(library._handle), RTLD_DI_LINKMAP, ctypes.byref(link_map))
    base, _, dynamic = struct.unpack("QQQ", ctypes.string_at(link_map, 24))
    entries = (struct.unpack("qQ", ctypes.string_at(address, 16)) for address in itertools.count(dynamic, 16))
    tags = dict(itertools.takewhile(lambda entry: entry[0], entries))
    if DT_JMPREL not in tags:
        return
    names = ctypes.string_at(tags[DT_STRTAB], tags[DT_STRSZ])
    wanted = symbol + b"\0"
    if wanted not in names:
        return
    for offset, info, _ in struct.iter_unpack("QQq", ctypes.string_at(tags[DT_JMPREL], tags[DT_PLTRELSZ])):
        name = ctypes.c_uint32.from_address(tags[DT_SYMTAB] + (info >> 32) * SYMBOL_BYTES).value
        if names.startswith(wanted, name):
            yield base + offset


def write_slot(slot: int, function: ctypes.c_void_p, regions: Collection[Region]) -> None:
    """Point a slot at a function. Raise OSError if the operating system forbids it."""
    protection = next(region.protection for region in regions if slot in region.addresses)
    _protect_page(slot, protection | mmap.PROT_WRITE)
    ctypes.c_void_p.from_address(slot).value = function.value
    _protect_page(slot, protection)


def _protect_page(address: int, protection: int) -> None:
    page = ctypes.c_void_p(address - address % mmap.PAGESIZE)
    if LIBC.mprotect(page, ctypes.c_size_t(mmap.PAGESIZE), protection):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
