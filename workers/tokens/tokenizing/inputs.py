"""The input files of a tokenization job, and their division into units of work.

A unit becomes one part of the dataset. Units depend only on the files, so the output does not depend on the ranks.
"""

import io
import json
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from itertools import chain, pairwise, zip_longest
from typing import Any, BinaryIO, Literal

import msgspec

from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import Span
from workers.common.messages.reason import Reason, abridge
from workers.common.storage.threads import map_ahead
from workers.text.readers.compression import is_compressed
from workers.text.readers.decoding import detect_unicode_form
from workers.text.readers.files import open_parquet
from workers.text.readers.record import SURROGATE
from workers.tokens.locations import WILDCARD, File, Location, open_location
from workers.tokens.stores import BROKEN_LINK
from workers.tokens.tokenizing.formats import detect_input_format, is_archive_name, is_data_name

MIN_UNIT_LOG = 20
MAX_UNIT_LOG = 29
"""512 MiB take a few minutes. A restart repeats the units that were being tokenized or uploaded."""
HEAD_BYTES = 1 << 20
BUFFER_BYTES = 4 << 20
SEARCH_BYTES = 1 << 16
CONCURRENT_READS = 8
HUB_PREFIX = "hf://datasets/"


class Input(msgspec.Struct, frozen=True, array_like=True):
    """One version of an input file."""

    location: str
    size: int
    version: str

    @property
    def is_on_hub(self) -> bool:
        """Whether the file must be downloaded before it can be opened."""
        return self.location.startswith(HUB_PREFIX)

    def open(self, environment: Mapping[str, str]) -> File:
        """Return the file, whose reads fail once it has changed."""
        return File(open_location(self.location, environment), self.size, self.version)


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """A whole file, or a range of a JSON Lines or text file's bytes, of a Parquet file's row groups, or of records."""

    input: Input
    size: int
    kind: Literal["file", "json", "text", "parquet", "records"] = "file"
    start: int = 0
    stop: int = 0


Unit = tuple[Piece, ...]


class InputSource:
    """A byte range of a file, for the readers. Its head is fetched only once, although several probes open it."""

    def __init__(
        self, file: File, start: int = 0, stop: int | None = None, on_read: Callable[[], None] = lambda: None
    ) -> None:
        self.file = file
        self.name = str(file)
        self.size = (file.size if stop is None else stop) - start
        self.head = file.read_range(start, min(self.size, HEAD_BYTES))
        self.lines = 0
        """The line feeds in the bytes that have been read in sequence."""
        self._start = start
        self._counted = 0
        self._on_read = on_read

    def open(self, mode: Literal["rb"], /) -> BinaryIO:
        """Return a new, seekable stream."""
        return io.BufferedReader(_SourceStream(self), max(1, min(self.size, BUFFER_BYTES)))

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes, and none only at the end."""
        data = self.head[offset : offset + size]
        if not data and offset < self.size:
            self._on_read()
            data = self.file.read_range(self._start + offset, min(size, self.size - offset))
        if offset <= self._counted < offset + len(data):
            self.lines += data.count(b"\n", self._counted - offset)
            self._counted = offset + len(data)
        return data


class _SourceStream(io.RawIOBase):
    def __init__(self, source: InputSource) -> None:
        self._source = source
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = max(0, offset + (0, self._position, self._source.size)[whence])
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self._source.read(self._position, len(buffer))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)


def list_inputs(locations: Iterable[Location], output: Location) -> tuple[list[Input], list[str]]:
    """Return the distinct input files in the order of their paths, and the files of folders that were left out."""
    inputs: dict[str, File] = {}
    ignored = []
    inside_output = str(output / "")
    for location in locations:
        found = [file for file in location.find_files() if not str(file).startswith(inside_output)]
        selected = {str(file): file for file in found if _is_selected(file, location)}
        others = [str(file) for file in found if str(file) not in selected]
        if not selected and (archives := list(filter(is_archive_name, others))):
            raise ProgramError(Reason.of("tokenize_only_archives", location=str(location), files=abridge(archives, 3)))
        if not selected:
            code = "tokenize_no_text_files" if others else "tokenize_input_missing"
            raise ProgramError(Reason.of(code, location=str(location), files=abridge(others, 3)))
        inputs |= selected
        ignored += others
    if broken := [name for name, file in inputs.items() if file.version == BROKEN_LINK]:
        raise ProgramError(Reason.of("tokenize_input_missing", location=min(broken)))
    if unencodable := [name for name in inputs if SURROGATE.search(name)]:
        raise ProgramError(Reason.of("tokenize_file_name", file=ascii(os.fsencode(min(unencodable)))[1:]))
    listed = [Input(name, file.size, file.version) for name, file in sorted(inputs.items())]
    return listed, sorted(set(ignored) - inputs.keys())


def _is_selected(file: File, location: Location) -> bool:
    """Return whether a location names a file, itself or by a pattern, or else whether the file looks like data."""
    is_matched = bool(WILDCARD.search(location.name)) and fnmatchcase(file.location.name, location.name)
    return file.location == location or is_matched or is_data_name(file.location.name)


def find_change(before: Sequence[Input], after: Sequence[Input]) -> Reason | None:
    """Return an error that names a file that was modified, added or removed, or None."""
    changed = {each.location for each in set(before) ^ set(after)}
    return Reason.of("tokenize_input_changed", files=abridge(sorted(changed), 3)) if changed else None


def choose_unit_size(total: int) -> int:
    """Return the input bytes per unit: 8 MiB for 1 GiB, and 256 MiB for 1 TiB.

    Both the size and the number of units grow with the square root. A power of two rarely changes with one file.
    """
    return 1 << min(MAX_UNIT_LOG, max(MIN_UNIT_LOG, math.isqrt(total << 16).bit_length() - 1))


def plan_units(
    inputs: Sequence[Input],
    environment: Mapping[str, str],
    size: int,
    splits_text: bool,
    spans: Sequence[Span | None] = (),
) -> list[Unit]:
    """Split large files and group small ones. With `splits_text`, each line of a text file is a document.

    `spans` are the records that are read of each input, if not all.
    """
    files = [*zip_longest(inputs, spans)]
    large = [each for each, span in files if each.size > size * 3 // 2 and not (span or each.is_on_hub)]
    split = partial(_split_file, environment=environment, size=size, splits_text=splits_text)
    pieces = dict(zip(large, map_ahead(split, large, CONCURRENT_READS), strict=True))
    units: list[list[Piece]] = []
    filled = 0
    for piece in chain.from_iterable(_list_pieces(each, span, pieces) for each, span in files):
        if not units or filled + piece.size > size:
            units.append([])
            filled = 0
        units[-1].append(piece)
        filled += piece.size
    return [tuple(unit) for unit in units]


def _list_pieces(item: Input, span: Span | None, split: Mapping[Input, list[Piece]]) -> list[Piece]:
    if span:
        return [Piece(item, item.size, "records", span[0], span[1] or 0)]
    return split.get(item) or [Piece(item, item.size)]


def _split_file(item: Input, environment: Mapping[str, str], size: int, splits_text: bool) -> list[Piece]:
    """Return the pieces of a file, or none if it can only be read from its start."""
    source = InputSource(item.open(environment))
    found = detect_input_format(source)  # also of a compressed file, so that an archive fails the job at its start
    if is_compressed(source.head):
        return []
    match found:
        case "parquet":
            return list(_split_row_groups(item, source, size))
        case "json" if _has_byte_lines(source) and _starts_with_record_line(source):
            return _split_lines(item, source.file, size, "json")
        case "text" if _has_byte_lines(source) and splits_text:
            return _split_lines(item, source.file, size, "text")
        case _:
            return []


def _has_byte_lines(source: InputSource) -> bool:
    """Return whether the byte 0x0A always ends a line, unlike in UTF-16 and UTF-32."""
    return detect_unicode_form(source.head) in ("", "utf-8-sig") and b"\0" not in source.head


def _starts_with_record_line(source: InputSource) -> bool:
    """Return whether a file is JSON Lines, as opposed to an array or indented objects."""
    start = len(source.head) - len(source.head.lstrip(b"\xef\xbb\xbf \t\r\n"))
    stop = _find_line_start(source.file, start, start + BUFFER_BYTES)
    line = source.file.read_range(start, stop - start) if stop else b""
    try:
        return isinstance(json.loads(line.decode("utf-8", "replace")), dict)
    except (ValueError, RecursionError):
        return False


def _split_lines(item: Input, file: File, size: int, kind: Literal["json", "text"]) -> list[Piece]:
    count = -(-file.size // size)
    limits = pairwise(index * file.size // count for index in range(1, count + 1))
    starts = map_ahead(lambda limit: _find_line_start(file, *limit), limits, CONCURRENT_READS)
    bounds = sorted({0, *starts, file.size})
    return [Piece(item, stop - start, kind, start, stop) for start, stop in pairwise(bounds)]


def _find_line_start(file: File, start: int, stop: int) -> int:
    """Return the offset after the first line feed in a range, or 0 if it has none."""
    for offset in range(start, min(stop, file.size), SEARCH_BYTES):
        index = file.read_range(offset, min(SEARCH_BYTES, stop - offset)).find(b"\n")
        if index >= 0:
            return offset + index + 1
    return 0


def _split_row_groups(item: Input, source: InputSource, size: int) -> Iterator[Piece]:
    with open_parquet(source) as file:
        groups = [file.metadata.row_group(index) for index in range(file.num_row_groups)]
    start = 0
    filled = 0
    for stop, group in enumerate(groups, 1):
        filled += sum(group.column(index).total_compressed_size for index in range(group.num_columns))
        if filled >= size or stop == len(groups):
            yield Piece(item, filled, "parquet", start, stop)
            start = stop
            filled = 0
