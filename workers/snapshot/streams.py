"""A registry of the file objects that a script opens, which are flushed at each checkpoint and when the script ends."""

import builtins
import bz2
import contextlib
import functools
import gzip
import io
import logging
import lzma
import sys
import weakref
import zipfile
from collections.abc import Collection, Iterable
from types import ModuleType
from typing import Any

from workers.common.reachability import find_reachable
from workers.snapshot.nodes import is_open, is_project_module

FILE_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
ARCHIVE_TYPES = (gzip.GzipFile, bz2.BZ2File, lzma.LZMAFile, zipfile.ZipFile)
"""Streams with a state, whose files are complete only once they are closed."""


class _RecordingOpen:
    """Replaces `open`. Like a built-in function, it is pickled by name and does not become a method in a class."""

    def __init__(self, references: set[weakref.ref[Any]]) -> None:
        functools.update_wrapper(self, open)
        self.__module__ = "io"
        self._open = open
        self._references = references

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        stream = self._open(*args, **kwargs)
        if stream.writable():
            self._references.add(weakref.ref(stream, self._references.discard))
        return stream

    def __reduce__(self) -> str:
        return "open"


class OpenStreams:
    """Weak references to the streams that `open` has returned. An audit hook sees only their paths."""

    def __init__(self) -> None:
        self._references: set[weakref.ref[Any]] = set()

    def install(self) -> None:
        """Start recording. Call before the script starts."""
        recording = _RecordingOpen(self._references)
        for module in (builtins, io):
            vars(module)["open"] = recording

    def list_recorded(self) -> list[Any]:
        """Return the recorded streams that are still open."""
        streams = [reference() for reference in self._references.copy()]  # other threads change the set
        return [each for each in streams if each is not None and is_open(each)]

    def finish(self, objects: Iterable[Any] = ()) -> None:
        """Complete the script's files as the interpreter does at exit, including those that `objects` can reach."""
        streams = [*find_streams(objects), *self.list_recorded()]
        # A text stream may wrap an archive, which writes its trailer to a file when it is closed.
        steps = [each.flush for each in (*list_handlers(), *streams) if not isinstance(each, ARCHIVE_TYPES)]
        closing = [each.close for each in streams if isinstance(each, ARCHIVE_TYPES)]
        for step in (*steps, *closing, *steps):
            with contextlib.suppress(OSError, ValueError):  # closed or broken, which the interpreter ignores too
                step()


def find_streams(objects: Iterable[Any]) -> list[Any]:
    """Search these objects and the script's modules for streams, also those made without `open`, such as gzip's."""
    return find_script_objects(objects, (*FILE_TYPES, *ARCHIVE_TYPES))


def find_script_objects(objects: Iterable[Any], kinds: Collection[type]) -> list[Any]:
    """Search these objects and the script's modules for objects of exactly these types."""
    modules = sys.modules.copy()
    own = {name: each for name, each in modules.items() if type(each) is ModuleType and is_project_module(each)}
    roots = [sys.stdout, sys.stderr, *own.values(), *list_handlers(), *objects]
    return find_reachable(roots, kinds, modules.keys() - own.keys())


def list_handlers() -> list[logging.Handler]:
    """Return all logging handlers."""
    return [handler for reference in vars(logging)["_handlerList"][:] if (handler := reference()) is not None]


def list_streams(objects: Iterable[Any]) -> list[Any]:
    """Return the open files that some objects and the logging handlers can write to."""
    found = [*objects, *(getattr(handler, "stream", None) for handler in list_handlers())]
    return [stream for item in found for stream in list_written_by(item)]


def list_written_by(item: Any) -> list[Any]:
    """Return the object itself if it is a stream, or the stream that a `csv.writer` hides."""
    if isinstance(item, io.IOBase):
        return [item]
    return find_reachable([item], FILE_TYPES, sys.modules) if type(item).__module__ == "_csv" else []


OPEN_STREAMS = OpenStreams()
