"""The layout of a .npy file of tokens, from its header or, if it has none, from the distribution of its values."""

import ast
import math
from dataclasses import dataclass

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.tokens import bin_headers
from workers.tokens.locations import File

MAGIC = b"\x93NUMPY"
MAX_HEADER_BYTES = 10_000
"""NumPy's own limit."""
RAW_SAMPLE_BYTES = 16_384
MIN_RAW_BYTES = 512
CONTAINERS = (b"PK\x03\x04", b"\x80\x04\x95", b"\x80\x05\x95")
"""The beginnings of zip archives and pickles, which can hold uncompressed tokens."""
UPPER_HALF_LIMIT = 16
"""The upper half of a 32-bit token is below this in a vocabulary of up to a million."""
FREQUENT_ID_LIMIT = ord("\t") << 8
"""Vocabularies begin with frequent tokens. No two bytes of text, and 3.5 % of random pairs, are below this."""
MIN_FREQUENT_SHARE = 0.1


@dataclass(frozen=True, slots=True)
class Header:
    """The layout of an array."""

    dtype: str
    offset: int
    """The position of the first token, in bytes."""
    tokens: int
    row_length: int
    """The number of tokens in a row, or 0 for a vector."""


def parse_header(head: bytes, file: File) -> Header:
    """Parse a file's first bytes. Raise ProgramError unless it is a complete vector or matrix of numbers."""
    if not file.size:
        raise ProgramError(Reason.of("tokens_npy_empty", file=str(file)))
    if not head.startswith(MAGIC):
        return _describe_raw(file)
    start = 10 if head[6:7] == b"\x01" else 12
    offset = start + int.from_bytes(head[8:start], "little")
    if offset > file.size:
        raise ProgramError(Reason.of("tokens_size", file=str(file), size=file.size, expected=offset))
    if len(head) < offset <= MAX_HEADER_BYTES:
        head = file.read_range(0, offset)
    dtype, shape, is_fortran = _parse_fields(head[start:offset], file)
    if dtype.kind not in "iuf" or dtype.itemsize > 8 or dtype == np.float16 or len(shape) not in (1, 2):
        raise ProgramError(Reason.of("tokens_npy_type", file=str(file), dtype=str(dtype), shape=str(shape)))
    if is_fortran and sum(size > 1 for size in shape) > 1:
        raise ProgramError(Reason.of("tokens_npy_fortran", file=str(file)))
    tokens = math.prod(shape)
    if (expected := offset + tokens * dtype.itemsize) != file.size:
        raise ProgramError(Reason.of("tokens_size", file=str(file), size=file.size, expected=expected))
    return Header(dtype.str, offset, tokens, shape[1] if len(shape) == 2 else 0)


def _describe_raw(file: File) -> Header:
    """Describe a file without a header, as OLMo and Dolma write them."""
    sample = file.read_range(0, min(file.size, RAW_SAMPLE_BYTES))
    if bin_headers.parse_header(sample, file):
        raise ProgramError(Reason.of("tokens_llmc_renamed", file=str(file)))
    dtype = infer_raw_type(sample, file.size)
    if dtype is None:
        raise ProgramError(Reason.of("tokens_npy_raw", file=str(file), head=repr(sample[:24])))
    return Header(dtype, 0, file.size // np.dtype(dtype).itemsize, 0)


def infer_raw_type(sample: bytes, size: int) -> str | None:
    """Return little-endian uint16 or uint32 if a file clearly has such tokens. A wrong type would go unnoticed."""
    if len(sample) < MIN_RAW_BYTES or sample.startswith(CONTAINERS) or size % 2:
        return None
    halves = np.frombuffer(sample, "<u2", len(sample) // 8 * 4).reshape(-1, 4)
    is_large = halves >= UPPER_HALF_LIMIT
    is_mostly_large = is_large.mean(axis=0) > 0.5
    if is_mostly_large[::2].all() and not is_large[:, 1::2].any():
        return None if size % 4 else "<u4"
    has_frequent_ids = (halves < FREQUENT_ID_LIMIT).mean() >= MIN_FREQUENT_SHARE
    return "<u2" if is_mostly_large.all() and has_frequent_ids else None


def _parse_fields(text: bytes, file: File) -> tuple[np.dtype[np.generic], tuple[int, ...], bool]:
    try:
        fields = ast.literal_eval(text.decode("utf-8").strip())
        shape = tuple(map(int, fields["shape"]))
        if min(shape, default=0) < 0:
            raise ValueError(f"its shape is {shape}")
        return np.dtype(fields["descr"]), shape, bool(fields["fortran_order"])
    except (SyntaxError, ValueError, TypeError, KeyError, RecursionError) as error:
        raise ProgramError(Reason.of("tokens_npy_header", file=str(file), why=error)) from None
