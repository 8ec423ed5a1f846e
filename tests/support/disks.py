"""Small file systems that a test fills or makes read-only. They need root."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import repeat
from pathlib import Path

import pytest

needs_mounts = pytest.mark.skipif(os.geteuid() != 0, reason="mounting a file system needs root")
BALLAST = "ballast"


@contextmanager
def mounted(place: Path, *options: str | Path) -> Iterator[Path]:
    subprocess.run(["mount", *options, place], check=True)
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


@contextmanager
def small_disk(mib: int) -> Iterator[Path]:
    """Mount a tmpfs. Its path is short enough for Ray's sockets."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp", prefix="") as name,
        mounted(Path(name), "-t", "tmpfs", "-o", f"size={mib}m", "none") as disk,
    ):
        yield disk


def fill(disk: Path) -> None:
    """Take all of a disk's free space."""
    with (disk / BALLAST).open("ab", 0) as file, pytest.raises(OSError, match="No space left"):
        file.writelines(repeat(bytes(1 << 20)))


@contextmanager
def full(disk: Path) -> Iterator[None]:
    fill(disk)
    try:
        yield
    finally:
        (disk / BALLAST).unlink()


@contextmanager
def read_only(folder: Path, *exceptions: Path) -> Iterator[None]:
    """Cover a folder with a read-only mount. Linux refuses to remount a file system that has files open for writing."""
    with ExitStack() as mounts:
        for place in (folder, *exceptions):
            mounts.enter_context(mounted(place, "--bind", place))
        subprocess.run(["mount", "-o", "remount,bind,ro", folder], check=True)
        yield
