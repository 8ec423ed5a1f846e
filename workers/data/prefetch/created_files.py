"""A list of the files that a prefetching worker's current read has created, so that the rank can undo that read.

A dataset often fills a cache: if a file is missing, it writes it, and otherwise it reads it. The rank repeats a read
that the worker did not finish, and would take the half-written file for a cached sample.

An audit hook sees what Python code creates, but not what a native library or a child process does.
"""

import logging
import os
import sys
from contextlib import suppress
from typing import Any

log = logging.getLogger(__name__)


class CreatedFiles:
    """The paths, in an anonymous file that the worker inherits."""

    def __init__(self) -> None:
        self.descriptor = os.memfd_create("created-files")
        self._is_empty = True

    def watch(self) -> None:
        """In the worker, record each path just before it is created."""
        sys.addaudithook(self._record)

    def _record(self, event: str, arguments: tuple[Any, ...]) -> None:
        # Other processes may append to the same log.
        is_writing = event == "open" and arguments[2] & (os.O_CREAT | os.O_APPEND) == os.O_CREAT
        if not (is_writing or event == "os.mkdir") or isinstance(arguments[0], int):
            return
        path = os.path.abspath(os.fsencode(arguments[0]))
        if not os.path.lexists(path):
            os.write(self.descriptor, path + b"\0")
            self._is_empty = False

    def keep(self) -> None:
        """In the worker, forget the paths of a read that has finished."""
        if not self._is_empty:
            os.ftruncate(self.descriptor, 0)
            os.lseek(self.descriptor, 0, os.SEEK_SET)
            self._is_empty = True

    def remove(self) -> None:
        """In the rank, remove what an unfinished read has created, once the worker has exited."""
        with os.fdopen(self.descriptor, "rb") as file:
            file.seek(0)
            paths = file.read().split(b"\0")[:-1]
        for path in reversed(paths):
            with suppress(OSError):  # it was renamed, or the folder has other files by now
                (os.rmdir if os.path.isdir(path) else os.unlink)(path)
                log.info("prefetching removed %s, which an unfinished read had created", os.fsdecode(path))
