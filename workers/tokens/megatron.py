"""Megatron's indexed format, read by byte ranges and written as a stream.

A .bin file has the tokens of all sequences. Its .idx file has a header, each sequence's length (int32) and byte offset
(int64), and the first sequence of each document (int64), followed by the number of sequences. All are little-endian.
"""

import hashlib
import struct
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from tempfile import TemporaryFile
from typing import IO, Any, Literal, Self

import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.tokens.locations import File, Location
from workers.tokens.manifest import Part

MAGIC = b"MMIDIDX\0\0"
LEGACY_MAGIC = b"TNTIDX\0\0"
HEADER = struct.Struct("<9sQBQQ")
"""The magic, the version, the type's code, the number of sequences and the number of document boundaries."""
FAIRSEQ_HEADER_BYTES = HEADER.size - 8
DTYPES = {1: "|u1", 2: "|i1", 3: "<i2", 4: "<i4", 5: "<i8", 6: "<f8", 7: "<f4", 8: "<u2"}
CODES = {np.dtype(name): code for code, name in DTYPES.items()}
BLOCK_ENTRIES = 64
"""How many entries of an index a search reads at once."""
WRITE_ENTRIES = 1 << 18
MAX_SEQUENCE_TOKENS = (1 << 31) - 1


@dataclass(frozen=True, slots=True)
class Header:
    """The header of an index."""

    dtype: str
    sequences: int
    boundaries: int

    @property
    def documents(self) -> int:
        """The number of documents. If the writer marked none, each sequence is one."""
        return self.boundaries - 1 if self.boundaries > 1 else self.sequences

    @property
    def index_bytes(self) -> int:
        """The size of the whole index."""
        return HEADER.size + 12 * self.sequences + 8 * self.boundaries


def parse_header(head: bytes, index: File) -> Header:
    """Parse the first bytes of an index. Raise ProgramError if it is unsupported or does not have their size."""
    if head.startswith(LEGACY_MAGIC):
        raise ProgramError(Reason.of("tokens_index_legacy", file=str(index)))
    if not MAGIC.startswith(head[: len(MAGIC)]):
        raise ProgramError(Reason.of("tokens_index_unknown", file=str(index), head=repr(head[:24])))
    if len(head) < HEADER.size:
        raise ProgramError(Reason.of("tokens_size", file=str(index), size=index.size, expected=HEADER.size))
    _, version, code, sequences, boundaries = HEADER.unpack_from(head)
    if version != 1 or code not in DTYPES:
        raise ProgramError(Reason.of("tokens_index_version", file=str(index), version=version, type=code))
    header = Header(DTYPES[code], sequences, boundaries)
    if index.size == header.index_bytes:
        return header
    if index.size == header.index_bytes + sequences:
        raise ProgramError(Reason.of("tokens_index_multimodal", file=str(index)))
    if index.size == FAIRSEQ_HEADER_BYTES + 12 * sequences:
        raise ProgramError(Reason.of("tokens_index_legacy", file=str(index)))
    raise ProgramError(Reason.of("tokens_size", file=str(index), size=index.size, expected=header.index_bytes))


class StoredArray:
    """An array of integers in a file, of which only the blocks that are used are read."""

    def __init__(self, file: File, offset: int, dtype: str, count: int) -> None:
        self._file = file
        self._offset = offset
        self._dtype = np.dtype(dtype)
        self._count = count
        self._blocks: dict[int, list[int]] = {}

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, position: int) -> int:
        if not 0 <= position < self._count:
            raise ProgramError(Reason.of("tokens_index_damaged", file=str(self._file)))
        first = position - position % BLOCK_ENTRIES
        if first not in self._blocks:
            width = self._dtype.itemsize
            data = self._file.read_range(self._offset + first * width, min(BLOCK_ENTRIES, self._count - first) * width)
            self._blocks[first] = np.frombuffer(data, self._dtype).tolist()
        return self._blocks[first][position - first]


class Index:
    """A view of an index for a few lookups. It keeps what it has read, so it must be short-lived."""

    def __init__(self, file: File, header: Header) -> None:
        count = header.sequences
        self._width = np.dtype(header.dtype).itemsize
        self._lengths = StoredArray(file, HEADER.size, "<i4", count)
        self._offsets = StoredArray(file, HEADER.size + 4 * count, "<i8", count)
        boundaries = StoredArray(file, HEADER.size + 12 * count, "<i8", header.boundaries)
        self._boundaries = boundaries if header.boundaries > 1 else range(count + 1)

    def measure_data(self) -> int:
        """Return the size in bytes that the .bin file must have."""
        last = len(self._offsets) - 1
        return self._offsets[last] + self._lengths[last] * self._width if last >= 0 else 0

    def find_document(self, token: int) -> int:
        """Return the document that contains a token, by binary search. Both are counted from 0."""
        sequence = bisect_right(self._offsets, token * self._width) - 1
        return bisect_right(self._boundaries, sequence) - 1

    def locate_document(self, document: int) -> range:
        """Return the tokens of a document."""
        return range(self._find_start(self._boundaries[document]), self._find_start(self._boundaries[document + 1]))

    def _find_start(self, sequence: int) -> int:
        return (self.measure_data() if sequence == len(self._offsets) else self._offsets[sequence]) // self._width


def check_data_size(data: File, index: File, header: Header) -> None:
    """Raise ProgramError unless a .bin file has the size that its index describes."""
    expected = Index(index, header).measure_data()
    if data.size == expected:
        return
    # Megatron-LM's issue 431: the lengths omit the end token of each document that is not empty.
    excess, rest = divmod(data.size - expected, np.dtype(header.dtype).itemsize)
    if not rest and header.documents / 2 < excess <= header.documents:
        raise ProgramError(Reason.of("tokens_index_omits_end", file=str(data), count=excess))
    raise ProgramError(Reason.of("tokens_size", file=str(data), size=data.size, expected=expected))


def choose_dtype(vocab_size: int) -> Literal["uint16", "int32"]:
    """Return the token type that Megatron's preprocessing would choose."""
    return "uint16" if vocab_size < 65500 else "int32"


class MegatronWriter:
    """A context manager that collects documents in temporary files, in constant memory, and then publishes them."""

    def __init__(self, dtype: str) -> None:
        self._dtype = np.dtype(dtype).newbyteorder("<")
        self._data = TemporaryFile()  # noqa: SIM115 - closed by `__exit__`
        self._lengths = TemporaryFile()  # noqa: SIM115
        self._data_digest = hashlib.sha256()
        self.tokens = 0
        self.documents = 0
        self._ended = 0
        """The number of tokens in complete documents."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._data.close()
        self._lengths.close()

    def add_documents(self, tokens: Any, lengths: Sequence[int] | Any) -> None:
        """Append documents, given their concatenated tokens and the length of each."""
        counts = np.asarray(lengths, np.int64)
        if self._ended != self.tokens or counts.sum() != len(tokens):
            raise ValueError("the lengths do not add up to the tokens since the previous document")
        self.add_tokens(tokens)
        self._end_documents(counts)

    def add_tokens(self, tokens: Any) -> None:
        """Append a piece of a document, which `end_document` completes."""
        given = np.asarray(tokens)
        stored = given.astype(self._dtype, order="C", copy=False)
        if given.dtype != stored.dtype and not np.array_equal(given, stored):
            raise ValueError(f"a token does not fit into {self._dtype}")
        self._data.write(stored.data)
        self._data_digest.update(stored.data)
        self.tokens += stored.size

    def end_document(self) -> None:
        """Make one document of the tokens since the previous one."""
        self._end_documents(np.array([self.tokens - self._ended]))

    def _end_documents(self, lengths: NDArray[np.int64]) -> None:
        if lengths.max(initial=0) > MAX_SEQUENCE_TOKENS:
            raise ProgramError(Reason.of("tokens_long_document", tokens=int(lengths.max()), most=MAX_SEQUENCE_TOKENS))
        self._lengths.write(lengths.astype("<i4").tobytes())
        self.documents += lengths.size
        self._ended = self.tokens

    def publish(self, prefix: Location) -> Part:
        """Write PREFIX.bin and then PREFIX.idx, each atomically, and return their entry for the manifest."""
        if self._ended != self.tokens:
            raise ValueError("the last document has not been ended")
        index_digest = hashlib.sha256()
        prefix.append_suffix(".bin").write(self._data)
        with TemporaryFile() as index:
            for chunk in self._encode_index():
                index.write(chunk)
                index_digest.update(chunk)
            prefix.append_suffix(".idx").write(index)
        return Part(prefix.name, self.tokens, self.documents, self._data_digest.hexdigest(), index_digest.hexdigest())

    def _encode_index(self) -> Iterator[bytes]:
        yield HEADER.pack(MAGIC, 1, CODES[self._dtype], self.documents, self.documents + 1)
        yield from _read_lengths(self._lengths)
        offset = 0
        for chunk in _read_lengths(self._lengths):
            sizes = np.frombuffer(chunk, "<i4").astype(np.int64) * self._dtype.itemsize
            yield (offset + sizes.cumsum() - sizes).astype("<i8").tobytes()
            offset += int(sizes.sum())
        for first in range(0, self.documents + 1, WRITE_ENTRIES):
            yield np.arange(first, min(first + WRITE_ENTRIES, self.documents + 1), dtype="<i8").tobytes()


def _read_lengths(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    return iter(partial(file.read, 4 * WRITE_ENTRIES), b"")
