"""Conversion between local files and the entries of a stored workspace (storage/artifacts/workspace.py)."""

import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import IO, NamedTuple

import xxhash

from workers.common.storage.artifacts.workspace import WorkspaceEntry
from workers.common.storage.interface import CHUNK_BYTES, Chunk


class Stamp(NamedTuple):
    """The metadata that changes whenever a path is modified. A folder has only a mode."""

    mode: int
    size: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0
    inode: int = 0


def make_stamp(status: os.stat_result) -> Stamp:
    """Return the stamp of a file, folder or symbolic link."""
    if stat.S_ISDIR(status.st_mode):
        return Stamp(status.st_mode)
    return Stamp(status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino)


def scan_tree(root: Path, folder: str, skipped: str = "") -> dict[str, Stamp]:
    """Return the files, folders and symbolic links below `folder`, by path relative to `root`, except bytecode.

    `skipped` is the relative path of a folder to leave out.
    """
    found: dict[str, Stamp] = {}
    pending = [folder]
    while pending:
        parent = pending.pop()
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(root / parent) as children:
            for child in children:
                with suppress(FileNotFoundError):
                    stamp = make_stamp(child.stat(follow_symlinks=False))
                    name = f"{parent}/{child.name}"
                    if stat.S_ISDIR(stamp.mode) and child.name != "__pycache__" and name != skipped:
                        found[name] = stamp
                        pending.append(name)
                    elif stat.S_ISREG(stamp.mode) or stat.S_ISLNK(stamp.mode):
                        found[name] = stamp
    return found


def scan_folders(root: Path, folders: Sequence[str]) -> dict[str, Stamp]:
    """Scan folders of `root`, of which each after the first is a link to the previous one's parent."""
    found = scan_tree(root, folders[0])
    for inner, outer in pairwise(folders):
        found |= scan_tree(root, outer, f"{outer}/{(root / inner).resolve().name}")
    return found


def describe_path(root: Path, name: str, stamp: Stamp, digest: str = "") -> WorkspaceEntry:
    """Return the entry of a path. A file's entry lacks its storage key."""
    if stat.S_ISDIR(stamp.mode):
        return WorkspaceEntry("folder", stat.S_IMODE(stamp.mode))
    if stat.S_ISREG(stamp.mode):
        return WorkspaceEntry("file", stat.S_IMODE(stamp.mode), stamp.size, stamp.mtime_ns, digest)
    target = (root / name).readlink()
    # The workspace may have another path on the next node.
    is_internal = target.is_relative_to(root)
    folder = (root / name).parent.resolve()
    return WorkspaceEntry("link", target=os.path.relpath(target, folder) if is_internal else str(target))


def read_chunks(file: IO[bytes], size: int) -> Iterator[bytes]:
    """Yield at most the first `size` bytes of a file."""
    file.seek(0)
    while size > 0 and (chunk := file.read(min(size, CHUNK_BYTES))):
        size -= len(chunk)
        yield chunk


def hash_chunks(chunks: Iterable[bytes], consume: Callable[[bytes], object] = len) -> str:
    """Return the checksum of a file's content, and pass each chunk to `consume`."""
    checksum = xxhash.xxh3_128()
    for chunk in chunks:
        checksum.update(chunk)
        consume(chunk)
    return checksum.hexdigest()


def create_path(path: Path, entry: WorkspaceEntry, content: Iterable[Chunk]) -> None:
    """Make a path match its entry, replacing whatever is there."""
    if not path.is_dir() or path.is_symlink():
        with suppress(FileNotFoundError, NotADirectoryError):
            path.unlink()
    elif entry.kind != "folder":
        shutil.rmtree(path)
    if entry.kind == "deleted":
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    if entry.kind == "link":
        path.symlink_to(entry.target)
    elif entry.kind == "folder":
        path.mkdir(exist_ok=True)
        path.chmod(entry.mode | stat.S_IRWXU)
    else:
        with path.open("wb") as file:
            file.writelines(content)
        path.chmod(entry.mode)
        os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))  # snapshots identify a version by its size and time
