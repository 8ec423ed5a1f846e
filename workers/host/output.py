"""Log capture for a rank process, rate-limited by a token bucket.

The rank writes to a file, because a full pipe would block it. Consumed blocks are freed by hole punching.
"""

import codecs
import contextlib
import ctypes
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from workers.host.redactor import Redactor

MAX_LINE_CHARACTERS = 2000
"""A longer line is split into several."""
READ_BYTES = 64 << 10
MIN_LINE_BYTES = 16
"""The least that a line counts toward the rate limit, since each one is a database row."""
BACKLOG_BYTES = 128 << 10
"""The latest output, which is never dropped: it may hold the traceback of a crash."""
TAIL_BYTES = 4000
PUNCH_HOLE = 0x1 | 0x2
"""fallocate(2) flags that free blocks without changing the file size, so the writer's offset stays valid."""


class RateLimit:
    """A token bucket that holds one hour's output, and starts full."""

    def __init__(self, mib_per_hour: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._capacity = mib_per_hour << 20
        self._clock = clock
        self._balance = float(self._capacity)
        self._refilled = clock()
        self.marker = (
            f"[Muster dropped output here: this rank printed more than {mib_per_hour} MiB per hour. "
            "A team admin can raise log_mib_per_hour with `muster retention set --log-rate MIB`]"
        )

    def refill(self) -> None:
        """Add the allowance since the previous call. All of it counts if the reader was blocked for over an hour."""
        before = self._refilled
        self._refilled = self._clock()
        allowance = (self._refilled - before) * self._capacity / 3600
        self._balance = min(self._balance + allowance, max(self._capacity, self._balance, allowance))

    def has_room(self) -> bool:
        """Return whether more output may be logged now."""
        self.refill()
        return self._balance > 0

    def charge(self, lines: list[str]) -> None:
        """Count lines that are logged. The balance may become negative."""
        self._balance -= sum(max(len(line.encode()) + 1, MIN_LINE_BYTES) for line in lines)


class Output:
    """A reader of one rank's output file. With `is_kept`, consumed blocks stay on disk for users to read."""

    def __init__(self, path: Path, redactor: Redactor | None = None, *, is_kept: bool = False) -> None:
        self._path = path
        self._is_kept = is_kept
        self._redactor = redactor or Redactor()
        self._taken = 0
        self._is_after_gap = False

    def take(self, limit: RateLimit | None = None, *, is_over: bool = False) -> Iterator[str]:
        """Yield the new lines, and a marker where `limit` drops some.

        With `is_over`, include the backlog beyond the limit and an unterminated last line.
        """
        try:
            file = self._path.open("rb")
        except FileNotFoundError:
            return
        with file:
            size = os.fstat(file.fileno()).st_size
            if size < self._taken:  # opening /dev/stdout for writing truncates it
                self._taken = 0
                yield "[Some output may be lost here: the program overwrote /dev/stdout. Open it for appending]"
            begin = self._taken
            while self._taken < size:
                if limit is not None and not limit.has_room():
                    if self._skip_to_backlog(file.fileno(), size):
                        yield limit.marker
                    if not is_over:
                        break
                if not (lines := self._read_lines(file.fileno(), size, is_over=is_over)):
                    break
                if limit is not None:
                    limit.charge(lines)
                yield from lines
            if self._taken > begin and not self._is_kept:
                _punch_hole(self._path, self._taken - TAIL_BYTES)

    def tail(self) -> str:
        """Return the end of what was written."""
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
            return self._mask(file.read(), is_truncated=True).decode(errors="replace")
        return ""

    def _mask(self, data: bytes, *, is_truncated: bool) -> bytes:
        return self._redactor.mask_bytes(data.replace(b"\0", b""), is_truncated=is_truncated)

    def _read_lines(self, file: int, size: int, *, is_over: bool) -> list[str]:
        """Consume the next block. Return no lines if only the start of one has been written."""
        data = os.pread(file, min(READ_BYTES + self._redactor.longest, size - self._taken), self._taken)
        is_last = is_over and self._taken + len(data) == size
        if not is_last:
            data = data[: self._measure_ready(data)]
        if not data:
            return []
        self._taken += len(data)
        masked = self._mask(data, is_truncated=self._is_after_gap or is_last)
        self._is_after_gap = False
        return _lines(masked)

    def _measure_ready(self, data: bytes) -> int:
        """Return the size of the complete lines, or else of the start of a long unterminated one."""
        ended = data.rfind(b"\n") + 1
        if ended or len(data) < MAX_LINE_CHARACTERS + self._redactor.longest:
            return ended
        # Leave two bytes unread, so that the line's LF or CRLF is not later read alone, as an empty line.
        safe_end = self._redactor.find_safe_end(data[:-2])
        _, decoded_bytes = codecs.utf_8_decode(data[:safe_end], "replace", False)  # stops at an incomplete character
        return decoded_bytes

    def _skip_to_backlog(self, file: int, size: int) -> bool:
        """Drop the unread output except for the backlog. Return whether this starts a gap in the log."""
        if size - self._taken <= 2 * BACKLOG_BYTES:
            return False
        self._taken = size - 2 * BACKLOG_BYTES
        self._taken += os.pread(file, BACKLOG_BYTES, self._taken).find(b"\n") + 1
        is_new = not self._is_after_gap
        self._is_after_gap = True
        return is_new


def strip_overwritten(line: str) -> str:
    """Return a line as a terminal shows it: without what a progress bar has overwritten."""
    return line.rstrip("\r").rpartition("\r")[2]


def _lines(data: bytes) -> list[str]:
    found = []
    for line in data.decode(errors="replace").removesuffix("\n").split("\n"):
        text = strip_overwritten(line)
        found += [text[at : at + MAX_LINE_CHARACTERS] for at in range(0, max(1, len(text)), MAX_LINE_CHARACTERS)]
    return found


def _punch_hole(path: Path, size: int) -> None:
    """Free the blocks of a file's first `size` bytes, if the file system can do that and is writable."""
    if size > 0:
        with contextlib.suppress(OSError), path.open("rb+") as file:
            ctypes.CDLL(None).fallocate(file.fileno(), PUNCH_HOLE, ctypes.c_long(0), ctypes.c_long(size))
