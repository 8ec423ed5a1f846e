"""CSV and TSV parsing, with detection of the header row, the delimiter and the quoting."""

import csv
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import chain, islice

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.readers.decoding import is_oversized, read_fragments, reject_size
from workers.text.readers.record import MAX_RECORD_CHARACTERS, Record, Source, locate

DELIMITERS = ",\t;|，"
HEADER_SEARCH_LINES = 30


@dataclass(frozen=True, slots=True)
class HeaderRow:
    """A table's header row. With `is_padded`, a space follows each delimiter."""

    line: int
    delimiter: str
    names: list[str]
    is_padded: bool


def read_table(path: Source, known: Collection[str]) -> Iterator[Record]:
    """Yield the rows below the header, which is recognized by the `known` column names in lowercase."""
    csv.field_size_limit(max(csv.field_size_limit(), MAX_RECORD_CHARACTERS))
    header = _find_header(path, known)
    if header is None:
        return
    names = header.names
    if repeated := [name for name in names if name and names.count(name) > 1]:
        raise ProgramError(Reason.of("text_duplicate_column", where=locate(path.name, header.line), field=repeated[0]))
    width = max(index for index, name in enumerate(names, 1) if name)
    for line, cells in _read_rows(path, header):
        if cells is None:
            yield Record.of_error(reject_size(path.name, line), path.name, line)
            continue
        stripped = _strip_cells(cells)
        if not any(stripped) or stripped == names:  # concatenated files repeat the header
            continue
        if len(cells) < width or any(stripped[width:]):
            where = locate(path.name, line)
            delimiter = repr(header.delimiter)
            reason = Reason.of("text_cells", where=where, found=len(cells), count=width, delimiter=delimiter)
            yield Record.of_error(ProgramError(reason), path.name, line)
            continue
        yield Record({name: cell for name, cell in zip(names, cells, strict=False) if name}, path.name, line)


def _find_header(path: Source, known: Collection[str]) -> HeaderRow | None:
    """Return the first row with a known name, so that titles are skipped. The default is the first row."""

    def count_known(header: HeaderRow) -> int:
        return sum(name.lower() in known for name in header.names)

    delimiters = "\t" + DELIMITERS if ".tsv" in path.name.lower() else DELIMITERS
    rows: list[HeaderRow] = []
    for number, line in enumerate(islice(read_fragments(path, is_probe=True), HEADER_SEARCH_LINES), 1):
        if is_oversized(len(line)):
            if not rows:
                raise reject_size(path.name, number)
            break
        if line.lower().startswith("sep=") and len(line) == len("sep=;\n"):  # Excel's declaration
            delimiters = line[4]
            continue
        candidates = [_parse_header(number, line, delimiter) for delimiter in delimiters]
        row = max(candidates, key=lambda header: (count_known(header), len(header.names)))
        if any(row.names):
            rows.append(row)
    # A data row may contain a known name by chance, so only a narrower row or a comment can be a title.
    for index, row in enumerate(rows):
        if count_known(row) and all(_is_title(above, row) for above in rows[:index]):
            return row
    return rows[0] if rows else None


def _is_title(row: HeaderRow, header: HeaderRow) -> bool:
    is_narrower = sum(map(bool, row.names)) < max(2, len(header.names))
    return is_narrower or row.names[0].startswith("#") or row.delimiter != header.delimiter


def _parse_header(number: int, line: str, delimiter: str) -> HeaderRow:
    names = _strip_cells(next(csv.reader([line], delimiter=delimiter, skipinitialspace=True)))
    is_padded = 0 < line.count(delimiter) == line.count(f"{delimiter} ")
    return HeaderRow(number, delimiter, names, is_padded)


def _strip_cells(cells: list[str]) -> list[str]:
    return [cell.strip().strip("\ufeff\u200b\x1a") for cell in cells]


def _read_rows(path: Source, header: HeaderRow) -> Iterator[tuple[int, list[str] | None]]:
    """Yield each row with its first line. An oversized row has no cells."""
    is_quoted = not _has_literal_quotes(path, header)
    lines = RowLines(path, header, is_quoted)
    reader = csv.reader(
        lines,
        delimiter=header.delimiter,
        skipinitialspace=header.is_padded,
        quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE,
        strict=True,
    )
    while True:
        line = lines.start_row()
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            raise ProgramError(Reason.of("text_csv", where=locate(path.name, line), why=error)) from None
        except OversizedRow:
            cells = None
        yield line, cells
        if cells is None and not lines.skip_row():
            raise ProgramError(Reason.of("text_csv_unclosed", where=locate(path.name, line)))


class OversizedRow(Exception):
    """Interrupts the csv module's reader, which then starts a new row."""


class RowLines:
    """The lines below a table's header, with a limit on the size of each row."""

    def __init__(self, path: Source, header: HeaderRow, is_quoted: bool) -> None:
        self._fragments = islice(read_fragments(path), header.line, None)
        self._delimiter = header.delimiter
        self._is_quoted = is_quoted
        self._line = header.line + 1
        self._row: list[str] = []
        self._size = 0

    def __iter__(self) -> "RowLines":
        return self

    def __next__(self) -> str:
        fragment = next(self._fragments)
        self._row.append(fragment)
        self._size += len(fragment)
        if is_oversized(self._size):
            raise OversizedRow
        return fragment

    def start_row(self) -> int:
        """Return the line on which the next row starts."""
        self._line += len(self._row)
        self._row = []
        self._size = 0
        return self._line

    def skip_row(self) -> bool:
        """Move past an oversized row without keeping it. Return whether its quotes show where it ends."""
        *earlier, last = self._row
        self._row = []
        self._line += len(earlier)
        quotes = int(bool(earlier))  # a row continues on another line only within quotes
        after_quote = ""
        for fragment in chain([last], self._fragments):
            if self._is_quoted and '"' in fragment:
                quotes += fragment.count('"')
                index = fragment.rindex('"') + 1
                after_quote = fragment[index : index + 1]
            self._line += fragment.endswith("\n")
            if quotes % 2 == 0 and fragment.endswith("\n"):
                break
        # After an unclosed quote, the count becomes even at a quote that opens a cell of a later row.
        return quotes % 2 == 0 and after_quote in ("", "\n", self._delimiter)


def _has_literal_quotes(path: Source, header: HeaderRow) -> bool:
    """Return whether a TSV file was written without quoting, as `"\\t".join(cells)` does.

    The first cell with a quote inside decides: a quoting writer encloses that cell and doubles the quote.
    """
    if header.delimiter != "\t":
        return False
    for line in islice(read_fragments(path, is_probe=True), header.line, None):
        if '"' not in line:
            continue
        for cell in _strip_cells(line.split("\t")):
            if '"' not in cell:
                continue
            has_lone_inner_quote = '"' in cell[1:].replace('""', "").removesuffix('"')
            if not cell.startswith('"') or has_lone_inner_quote:
                return True
            has_doubled_quote = '""' in cell[1:-1]
            continues_on_next_line = cell.count('"') % 2 == 1
            if has_doubled_quote or continues_on_next_line:
                return False
    return False
