"""Detection of full and read-only disks by a trial write, and output streams that tolerate them."""

import contextlib
import errno
import io
import os
import sys
import tempfile
from pathlib import Path

from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, kinds_in

CAUSES = {errno.ENOSPC: Code.DISK_FULL, errno.EDQUOT: Code.DISK_QUOTA, errno.EROFS: Code.DISK_READ_ONLY}
"""The errors of a write that an operator can resolve while Muster runs, with their message codes."""
MIN_FREE_BYTES = 1 << 20
"""A disk with less space counts as full."""
BLOCK_BYTES = 4096


def explain_write_error(error: OSError, folder: Path | str) -> Reason:
    """Return the cause if a write in a folder failed because of its disk, or else an empty message."""
    return Reason.of(CAUSES[error.errno], folder=str(folder)) if error.errno in CAUSES else NOTHING


def names_disk(text: str) -> bool:
    """Return whether a message reports a full or read-only disk."""
    return not kinds_in(text).isdisjoint(CAUSES.values())


def measure_disk(folder: Path) -> tuple[int, int]:
    """Return the size and the free space of a folder's disk in bytes, or zeros if they are unknown."""
    try:
        status = os.statvfs(_find_existing(folder))
    except OSError:
        return 0, 0
    return status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize


def probe_disk(folder: Path) -> Reason:
    """Return why a folder's disk accepts no writes, or an empty message. Other errors are left to the real write.

    The free space alone does not tell: it omits quotas, and the blocks that only root may use.
    """
    is_low = measure_disk(folder)[1] < MIN_FREE_BYTES
    try:
        with tempfile.TemporaryFile(dir=_find_existing(folder), prefix=".probe-") as file:
            os.posix_fallocate(file.fileno(), 0, MIN_FREE_BYTES if is_low else BLOCK_BYTES)
    except OSError as error:
        return explain_write_error(error, folder)
    return NOTHING


def _find_existing(folder: Path) -> Path:
    return next((each for each in (folder, *folder.parents) if each.exists()), folder)


class DiskFullTolerantStream(io.TextIOWrapper):
    """A stream that drops text while the disk is full, so that a process that prints does not fail."""

    original: io.TextIOWrapper | None = None
    """The replaced stream, which log handlers may still use. It would close the shared buffer if it were freed."""

    def write(self, text: str) -> int:
        """Write the text, and ignore an OSError such as a full disk."""
        with contextlib.suppress(OSError):
            super().write(text)
        return len(text)

    def flush(self) -> None:
        """Flush the stream, and ignore an OSError such as a full disk."""
        with contextlib.suppress(OSError):
            super().flush()


def replace_output_streams() -> None:
    """Make this process drop the output that its disk does not accept."""
    for name in ("stdout", "stderr"):
        original = getattr(sys, name)
        original.flush()
        stream = DiskFullTolerantStream(original.buffer, "utf-8", "replace", write_through=True)
        stream.original = original
        # Also as sys.__stdout__ and __stderr__: a program that replaces sys.stdout must not thereby close the stream.
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
