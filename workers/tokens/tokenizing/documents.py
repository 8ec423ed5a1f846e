"""The documents in a unit of work, with an account of the records that are left out."""

import json
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import reduce
from itertools import chain, groupby
from typing import Any

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, error_code
from workers.common.storage.threads import map_ahead
from workers.text.readers.decoding import is_cut, is_oversized, read_chunks, read_fragments, reject_size
from workers.text.readers.delimited import read_table
from workers.text.readers.files import JSON_TYPE, PARQUET_BATCH_ROWS, SIGNATURES, open_parquet, reading
from workers.text.readers.json_stream import read_json
from workers.text.readers.record import Record, count_parsed, slice_records
from workers.tokens.stores import FileChanged
from workers.tokens.tokenizing.columns import TOKEN_COLUMN, find_parquet_path, get_text
from workers.tokens.tokenizing.formats import detect_input_format, is_text_name
from workers.tokens.tokenizing.inputs import CONCURRENT_READS, Input, InputSource, Piece, Unit
from workers.tokens.tokenizing.settings import Settings

MAX_WHOLE_CHARACTERS = 1 << 20
"""A longer document is tokenized in segments, because an encoding needs about 100 times the memory of its text."""
MAX_LEADING_SKIPS = 1000
"""This many bad records before the first good one indicate a wrong column or file."""


class LongDocument(msgspec.Struct, frozen=True):
    """A document that is read as it is tokenized."""

    file: str
    chunks: Iterator[str]


class PieceTally(msgspec.Struct, array_like=True):
    """What a piece contained besides documents."""

    empty: int = 0
    lines: int = 0
    """The lines of a byte range, by which those of the following ranges are numbered."""
    has_rows: bool = False
    skipped: list[tuple[int, str]] = []
    """The line within the piece or the row within the file, and the error code, of each bad record."""


class DocumentReader:
    """Reads the documents of one unit. `on_progress` is called during long reads that yield none."""

    def __init__(self, settings: Settings, environment: Mapping[str, str], on_progress: Callable[[], None]) -> None:
        self._settings = settings
        self._environment = environment
        self._on_progress = on_progress
        self._thread = threading.get_ident()
        self.tallies: list[PieceTally] = []

    def read_unit(self, unit: Unit) -> Iterator[str | LongDocument]:
        """Yield the documents that are not blank. Raise ProgramError with the file and line of a bad record."""
        is_remote = not unit[0].input.location.startswith("/")
        sources = map_ahead(self._open, unit, CONCURRENT_READS) if is_remote else map(self._open, unit)
        for piece, source in zip(unit, sources, strict=True):
            self.tallies.append(PieceTally())
            try:
                yield from self._read_piece(piece, source, 1)
            except ProgramError as error:
                if piece.kind in ("json", "text") and piece.start and not isinstance(error, FileChanged):
                    self._raise_with_file_line(piece)
                raise
            self.tallies[-1].lines = source.lines

    def _open(self, piece: Piece) -> InputSource:
        file = piece.input.open(self._environment)
        start, stop = (piece.start, piece.stop) if piece.kind in ("json", "text") else (0, None)
        return InputSource(file, start, stop, self._note_read)

    def _note_read(self) -> None:
        """Report progress while an oversized record is skipped. Arrow may read in other threads, which must not."""
        if threading.get_ident() == self._thread:
            self._on_progress()

    def _raise_with_file_line(self, piece: Piece) -> None:
        """Read a byte range again, after counting the lines before it, which only an error is worth."""
        before = InputSource(piece.input.open(self._environment), 0, piece.start)
        with before.open("rb") as stream:
            while stream.read(MAX_WHOLE_CHARACTERS):
                self._on_progress()
        self.tallies[-1] = PieceTally()
        deque(self._read_piece(piece, self._open(piece), before.lines + 1), maxlen=0)

    def _read_piece(self, piece: Piece, source: InputSource, first_line: int) -> Iterator[str | LongDocument]:
        if not source.size:
            return
        with reading(source):
            for text in self._read_texts(piece, source, first_line):
                if isinstance(text, LongDocument):
                    yield text
                elif not text or text.isspace():
                    self.tallies[-1].empty += 1
                else:
                    yield text if len(text) <= MAX_WHOLE_CHARACTERS else LongDocument(source.name, iter([text]))

    def _read_texts(self, piece: Piece, source: InputSource, first_line: int) -> Iterator[str | LongDocument]:
        column = self._settings.column
        if piece.kind == "records":
            return self._read_column(
                slice_records(_read_records(source, self._settings), piece.start, piece.stop or None)
            )
        match detect_input_format(source) if piece.kind == "file" else piece.kind:
            case "json":
                return self._read_column(read_json(source, first_line, keeps_invalid=self._settings.skip_bad_records))
            case "table":
                return self._read_column(read_table(source, [column.lower()]))
            case "parquet":
                return self._read_column(_read_rows(source, column, piece.start, piece.stop))
            case "text" if self._settings.split_text == "line":
                return self._read_lines(source, first_line)
            case "text" if self._settings.split_text == "paragraph":
                return self._read_paragraphs(source)
            case "text":
                return _read_whole(source)
            case other:
                raise ProgramError(Reason.of("text_format", file=source.name, format=other))

    def _read_column(self, records: Iterator[Record]) -> Iterator[str]:
        for count, record in enumerate(records, 1):
            try:
                text = get_text(record, self._settings.column)
            except ProgramError as error:
                if record.is_prose and is_text_name(record.file):
                    raise ProgramError(Reason.of("tokenize_mixed_text", where=record.location)) from None
                self._skip_record(error, record.number, is_row=record.is_row)
                if len(self.tallies[-1].skipped) == count == MAX_LEADING_SKIPS:
                    raise ProgramError(Reason.of("tokenize_only_bad_records", count=count, why=error)) from None
            else:
                yield text

    def _read_lines(self, source: InputSource, first_line: int) -> Iterator[str]:
        fragments = read_fragments(source, first_line=first_line)
        for number, line in enumerate(fragments, first_line):
            if line[-1] != "\n" and is_cut(line):
                self._skip_record(reject_size(source.name, number), number)
                next((rest for rest in fragments if rest.endswith("\n")), None)  # discards the rest of the line
            elif not line.isspace():
                yield line.rstrip("\n")

    def _read_paragraphs(self, source: InputSource) -> Iterator[str]:
        numbered = enumerate(_read_line_starts(source), 1)
        for is_blank, group in groupby(numbered, lambda item: item[1].isspace() and not is_cut(item[1])):
            lines: list[str] = []
            size = 0
            for number, line in () if is_blank else group:
                size += len(line)
                if is_oversized(size):
                    first = number - len(lines)
                    self._skip_record(reject_size(source.name, first), first)
                    lines.clear()
                    break
                lines.append(line)
            if lines:
                yield "".join(lines).rstrip("\n")

    def _skip_record(self, error: ProgramError, number: int, *, is_row: bool = False) -> None:
        """Count a bad record. Raise ProgramError unless such records are to be skipped."""
        if not self._settings.skip_bad_records:
            raise ProgramError(Reason.of("text_bad_record", why=error)) from None
        self.tallies[-1].skipped.append((number, error_code(Reason.from_error(error).parts)))
        self.tallies[-1].has_rows = is_row


def _read_line_starts(source: InputSource) -> Iterator[str]:
    """Yield the lines, but of an oversized one only the first fragment."""
    is_continued = False
    for fragment in read_fragments(source):
        if not is_continued:
            yield fragment
        is_continued = not fragment.endswith("\n")


def count_records(source: InputSource, settings: Settings, limit: int | None) -> int:
    """Return the number of a file's records, or `limit` if it has more."""
    if not source.size:
        return 0
    if detect_input_format(source) == "parquet":
        with open_parquet(source) as file:
            return int(min(file.metadata.num_rows, limit or file.metadata.num_rows))
    with reading(source):
        return count_parsed(_read_records(source, settings), limit)


def _read_records(source: InputSource, settings: Settings) -> Iterator[Record]:
    match detect_input_format(source):
        case "json":
            return read_json(source, keeps_invalid=settings.skip_bad_records)
        case "table":
            return read_table(source, [settings.column.lower()])
        case "parquet":
            return _read_rows(source, settings.column)
        case _:
            raise ProgramError(Reason.of("dataset_no_records", file=source.name))


def _read_rows(source: InputSource, column: str, start: int = 0, stop: int = 0) -> Iterator[Record]:
    """Yield the rows of a range of a Parquet file's row groups, without reading the other columns."""
    with open_parquet(source) as file:
        path = find_parquet_path(file.schema_arrow, column, source.name)
        field = ".".join(path)
        decode = _parse_object if field.count(".") < column.count(".") else _unquote
        number = sum(file.metadata.row_group(index).num_rows for index in range(start))
        groups = list(range(start, stop or file.num_row_groups))
        for batch in file.iter_batches(PARQUET_BATCH_ROWS, groups, [field], use_threads=False):
            values = batch.column(batch.schema.names.index(path[0]))
            for name in path[1:]:
                values = values.flatten()[values.type.get_field_index(name)]  # unlike `field`, it keeps outer nulls
            is_json = str(values.type) == JSON_TYPE
            for value in values.to_pylist():
                number += 1
                yield Record({field: decode(value) if is_json else value}, source.name, number, is_row=True)


def _parse_object(text: str | None) -> Any:
    """Return the value of JSON text. Invalid text is returned as it is, and so lacks the field."""
    with suppress(ValueError, RecursionError):
        return json.loads(text or "null")
    return text


def _unquote(text: str | None) -> str | None:
    """Return the value of a JSON string or null. Other JSON, such as an object, is a document as it is."""
    with suppress(ValueError, RecursionError):
        value = json.loads(text or "null")
        return value if value is None or isinstance(value, str) else text
    return text


def was_misread(item: Input, column: str, environment: Mapping[str, str]) -> bool:
    """Return whether rules before version 2 may have tokenized a file's printed token ids or JSON quotes as text."""
    if TOKEN_COLUMN.fullmatch(column):
        return True
    file = item.open(environment)
    if SIGNATURES.get(file.read_range(0, min(item.size, len(b"PAR1")))) != "parquet":
        return False
    with open_parquet(InputSource(file)) as table:
        first, *rest = find_parquet_path(table.schema_arrow, column, item.location)
        field = reduce(lambda outer, name: outer.type.field(name), rest, table.schema_arrow.field(first))
    return str(field.type) == JSON_TYPE


def _read_whole(source: InputSource) -> Iterator[str | LongDocument]:
    text = ""
    chunks = _read_chunks(source)
    for chunk in chunks:
        text += chunk
        if len(text) > MAX_WHOLE_CHARACTERS:
            yield LongDocument(source.name, chain([text], chunks))
            return
    yield text


def _read_chunks(source: InputSource) -> Iterator[str]:
    with reading(source):  # a long document's chunks are read outside of the reader's context
        yield from read_chunks(source)
