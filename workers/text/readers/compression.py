"""Streaming decompression of gzip, Zstandard, xz and bzip2, which are recognized by their first bytes."""

import ctypes
import gzip
import io
import re
from collections.abc import Callable
from functools import cache
from typing import Any, BinaryIO

from workers.text.libraries import import_library

COMPRESSED_SUFFIX = re.compile(r"\.(gz|zst|zstd|xz|bz2)$")
GZIP_START = b"\x1f\x8b"
ZSTD_START = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""A frame, or a skippable frame, with which pzstd begins a file."""
XZ_START = b"\xfd7zXZ\0"
BZIP2_START = re.compile(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)")
"""The header, and the signature of a block or of an empty stream's end."""
SIGNATURE_BYTES = 10
INPUT_BYTES = 1 << 17
WINDOW_LOG_MAX = 100
"""libzstd's number for the parameter ZSTD_d_windowLogMax."""
MAX_WINDOW_LOG = 31
"""The format's largest window, 2 GiB, as written by `zstd --long=31`."""


def is_compressed(head: bytes) -> bool:
    """Return whether a file that starts with these bytes is compressed."""
    return head.startswith((GZIP_START, XZ_START)) or bool(ZSTD_START.match(head) or BZIP2_START.match(head))


def decompress(file: BinaryIO) -> Any:
    """Return a stream of a seekable file's content. A read is short only at the end, and a truncated file raises."""
    head = file.read(SIGNATURE_BYTES)
    file.seek(0)
    if head.startswith(GZIP_START):
        return gzip.GzipFile(fileobj=file)
    if head.startswith(XZ_START):
        lzma = import_library("lzma")  # an interpreter that was built from source may lack these two modules
        return io.BufferedReader(ConcatenatedStreams(file, lzma.LZMADecompressor, lzma.LZMAError))
    if BZIP2_START.match(head):
        return io.BufferedReader(ConcatenatedStreams(file, import_library("bz2").BZ2Decompressor, OSError))
    if not ZSTD_START.match(head):
        return file
    if library := load_libzstd():
        return io.BufferedReader(ZstdStream(library, file))
    return import_library("pyarrow").CompressedInputStream(file, "zstd")


class ConcatenatedStreams(io.RawIOBase):
    """The content of all streams of an xz or bzip2 file. LZMAFile and BZ2File end silently at a damaged stream."""

    def __init__(self, file: BinaryIO, create_decompressor: Callable[[], Any], error: type[Exception]) -> None:
        self._file = file
        self._create_decompressor = create_decompressor
        self._error = error
        self._decompressor = create_decompressor()

    def readable(self) -> bool:
        """See IOBase.readable."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Decompress into the buffer, and return the byte count, or 0 at the end. Corrupt data raises OSError."""
        output = b""
        while not output and (data := self._read_input()) is not None:
            try:
                output = self._decompressor.decompress(data, len(buffer))
            except self._error as error:
                raise OSError(str(error)) from error
        buffer[: len(output)] = output
        return len(output)

    def _read_input(self) -> bytes | None:
        """Return the bytes that the decompressor needs next, or None after the last stream."""
        if self._decompressor.eof:
            return self._start_stream(self._decompressor.unused_data)
        if not self._decompressor.needs_input:
            return b""
        if data := self._file.read(INPUT_BYTES):
            return data
        raise EOFError("the file ends within a compressed stream")

    def _start_stream(self, data: bytes) -> bytes | None:
        while not (data := data.lstrip(b"\0")):  # xz allows padding between streams
            if not (data := self._file.read(INPUT_BYTES)):
                return None
        self._decompressor = self._create_decompressor()
        return data


@cache
def load_libzstd() -> ctypes.CDLL | None:
    """Return the system's library, if there is one. Arrow's copy refuses windows above 128 MiB."""
    try:
        library = ctypes.CDLL("libzstd.so.1")
        library.ZSTD_DCtx_setParameter.argtypes = [ctypes.c_void_p, ctypes.c_int, ctypes.c_int]
    except (OSError, AttributeError):  # missing, or older than 1.4
        return None
    library.ZSTD_createDCtx.restype = ctypes.c_void_p
    library.ZSTD_freeDCtx.argtypes = [ctypes.c_void_p]
    library.ZSTD_decompressStream.argtypes = [ctypes.c_void_p] * 3
    library.ZSTD_decompressStream.restype = ctypes.c_size_t
    library.ZSTD_isError.argtypes = [ctypes.c_size_t]
    library.ZSTD_getErrorName.argtypes = [ctypes.c_size_t]
    library.ZSTD_getErrorName.restype = ctypes.c_char_p
    return library


class ZstdBuffer(ctypes.Structure):
    """The layout of ZSTD_inBuffer and ZSTD_outBuffer."""

    _fields_ = (("address", ctypes.c_void_p), ("size", ctypes.c_size_t), ("position", ctypes.c_size_t))


class ZstdStream(io.RawIOBase):
    """The content of all frames of a Zstandard file. Memory use is that of the largest frame's window."""

    def __init__(self, library: ctypes.CDLL, file: BinaryIO) -> None:
        self._library = library
        self._file = file
        self._context = library.ZSTD_createDCtx()
        library.ZSTD_DCtx_setParameter(self._context, WINDOW_LOG_MAX, MAX_WINDOW_LOG)
        self._data = b""
        """Keeps the memory of `_input` alive."""
        self._input = ZstdBuffer()
        self._is_in_frame = False

    def readable(self) -> bool:
        """See IOBase.readable."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Decompress into the buffer, and return the byte count, or 0 at the end. A truncated frame raises EOFError."""
        output = ZstdBuffer(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), len(buffer))
        while not output.position:
            has_input = self._input.position < self._input.size or self._refill()
            if not has_input and not self._is_in_frame:
                return 0
            result = self._library.ZSTD_decompressStream(self._context, ctypes.byref(output), ctypes.byref(self._input))
            if self._library.ZSTD_isError(result):
                raise OSError(f"Zstandard: {self._library.ZSTD_getErrorName(result).decode()}")
            self._is_in_frame = result > 0
            if self._is_in_frame and not (has_input or output.position):
                raise EOFError("the file ends within a Zstandard frame")
        return int(output.position)

    def _refill(self) -> bool:
        self._data = self._file.read(INPUT_BYTES)
        self._input = ZstdBuffer(ctypes.cast(ctypes.c_char_p(self._data), ctypes.c_void_p), len(self._data))
        return bool(self._data)

    def close(self) -> None:
        """Free the window."""
        if not self.closed:
            self._library.ZSTD_freeDCtx(self._context)
        super().close()
