"""Streams that keep writing after their file has been given the content of a checkpoint."""

import gzip
import logging
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from workers.snapshot.streams import list_handlers

GZIP_WINDOW = 16 + zlib.MAX_WBITS
CHUNK_BYTES = 1 << 16
"""Small, because a chunk may expand a thousandfold."""


def locate_stream(stream: Any) -> Path:
    """Return the file behind a stream or an archive, or an empty path."""
    file = getattr(stream, "fp", None) or stream  # a ZipFile has no `fileno`
    with suppress(AttributeError, OSError, ValueError):
        return Path(f"/proc/self/fd/{file.fileno()}").readlink()
    return Path()


def continue_handlers(is_restored: Callable[[str], bool]) -> None:
    """Keep logging handlers with `delay` from emptying a restored file at their first record."""
    for handler in list_handlers():
        if isinstance(handler, logging.FileHandler) and handler.stream is None and is_restored(handler.baseFilename):
            handler.mode = "a"


def continue_archive(stream: Any) -> bool:
    """Continue the last member of a gzip file, which ends at a flush. Return False for any other format."""
    if not isinstance(stream, gzip.GzipFile):
        return False
    try:
        state = _measure_open_member(locate_stream(stream))
    except zlib.error:
        return False
    if state is None:
        return False
    # A new compressor refers to no earlier data, and its blocks may follow those of any other.
    compressor = zlib.compressobj(zlib.Z_BEST_COMPRESSION, wbits=-zlib.MAX_WBITS)
    vars(stream).update(crc=state[0], size=state[1], compress=compressor)
    return True


def _measure_open_member(path: Path) -> tuple[int, int] | None:
    """Return the checksum and the size of the data in a gzip file's last member, or None if it is closed."""
    state = None
    with path.open("rb") as file:
        rest = b""
        while rest := rest or file.read(CHUNK_BYTES):
            if state is None:
                member = zlib.decompressobj(GZIP_WINDOW)
                state = 0, 0
            data = member.decompress(rest)
            state = None if member.eof else (zlib.crc32(data, state[0]), state[1] + len(data))
            rest = member.unused_data
    return state
