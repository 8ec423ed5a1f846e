"""The disk reserve: an empty, preallocated file that shrinks when SQLite needs space to end or delete a job.

It shrinks in steps, because other writers soon take whatever is released.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import ParamSpec, TypeVar

from service.errors import StoreUnwritable
from workers.common.storage.disks import MIN_FREE_BYTES, measure_disk

RESERVE_FILE = "disk.reserve"
MAX_RESERVE_BYTES = 64 << 20
MAX_DISK_SHARE = 1 / 16
FIRST_RELEASE_BYTES = 128 << 10
REQUESTS_SHARE = 1 / 4
"""The part of the reserve that background work leaves for requests."""

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def choose_reserve_size(folder: Path) -> int:
    """Return the size of a complete reserve on a folder's disk, in bytes."""
    return min(MAX_RESERVE_BYTES, int(measure_disk(folder)[0] * MAX_DISK_SHARE))


def measure_reserve(folder: Path) -> int:
    """Return the bytes that the reserve holds."""
    try:
        return (folder / RESERVE_FILE).stat().st_size
    except FileNotFoundError:
        return 0


def fill_reserve(folder: Path) -> None:
    """Complete the reserve, unless that would take most of the free space, which waiting jobs need."""
    size = choose_reserve_size(folder)
    missing = size - measure_reserve(folder)
    if missing > 0 and measure_disk(folder)[1] >= 2 * missing + MIN_FREE_BYTES:
        # The allocation fails at a quota or on a read-only disk. The status reports both, and the next call retries.
        with suppress(OSError), (folder / RESERVE_FILE).open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, size)


def release_reserve(folder: Path, size: int, kept_share: float = 0.0) -> bool:
    """Free up to `size` bytes, but keep a share of a complete reserve. Return whether anything was freed."""
    held = measure_reserve(folder)
    left = max(held - size, int(choose_reserve_size(folder) * kept_share))
    if left >= held:
        return False
    try:
        os.truncate(folder / RESERVE_FILE, left)
    except OSError:  # the disk is read-only
        return False
    return True


def spend_reserve(write: Callable[[], Result], kept_share: float = 0.0) -> Result:
    """Repeat a transaction with more and more of the reserve while its disk is full. Raises StoreUnwritable."""
    size = FIRST_RELEASE_BYTES
    while True:
        try:
            return write()
        except StoreUnwritable as error:
            if error.folder is None or not release_reserve(error.folder, size, kept_share):
                raise
        size *= 2


def spending_reserve(write: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """Decorate the transaction of a request that must work on a full disk."""

    @wraps(write)
    def spend(*arguments: Arguments.args, **options: Arguments.kwargs) -> Result:
        return spend_reserve(lambda: write(*arguments, **options))

    return spend
